"""A regression without dropout, with a global batch of 12 on any number of ranks. It notes its samples."""

import json
import os

import lightning as L
import torch
from torch.utils.data import DataLoader, TensorDataset

import taskgraph as tg  # added


class Regression(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Tanh(), torch.nn.Linear(16, 1))

    def training_step(self, batch):
        with open(f"seen.{self.global_rank}", "a") as seen:
            print(self.current_epoch, *batch[0].tolist(), file=seen)
        loss = torch.nn.functional.mse_loss(self.net(batch[1]), batch[2])
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        return loss

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)]


L.seed_everything(0)
x = torch.randn(72, 8)
ranks = int(os.environ["WORLD_SIZE"])
model = Regression()
trainer = L.Trainer(accelerator="cpu", devices=ranks, strategy="ddp", max_epochs=3, accumulate_grad_batches=3)
tg.protect(trainer)  # added
trainer.fit(model, DataLoader(TensorDataset(torch.arange(72), x, x.sum(1, keepdim=True)), 12 // ranks, shuffle=True))
if trainer.is_global_zero:
    print("\nRESULT", json.dumps([trainer.global_step, *model.net[0].weight.flatten().tolist()]))
