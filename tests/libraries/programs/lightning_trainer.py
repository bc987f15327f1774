"""A regression with dropout, shuffling, noise in the data set, accumulation, validation and early stopping."""

import lightning as L
import torch
from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from torch.utils.data import DataLoader, TensorDataset

import taskgraph as tg  # added


class Noisy(TensorDataset):
    noise = 0.01

    def __getitem__(self, at):
        x, y = super().__getitem__(at)
        return x + self.noise * torch.randn(8), y


class Regression(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.Dropout(0.1), torch.nn.Linear(16, 1))
        self.losses, self.means = [], []

    def training_step(self, batch):
        loss = torch.nn.functional.mse_loss(self.net(batch[0]), batch[1])
        self.log("loss", loss, on_epoch=True, sync_dist=True)
        self.losses.append(loss.item())
        return loss

    def validation_step(self, batch):
        self.log("val_loss", torch.nn.functional.mse_loss(self.net(batch[0]), batch[1]), sync_dist=True)

    def on_train_epoch_end(self):
        self.means.append(sum(self.losses) / len(self.losses))
        self.losses.clear()
        self.trainer.train_dataloader.dataset.noise *= 2

    def configure_optimizers(self):
        optimizer = torch.optim.Adam(self.parameters(), 0.01)
        return [optimizer], [torch.optim.lr_scheduler.StepLR(optimizer, 1, 0.9)]


L.seed_everything(0)
x = torch.randn(72, 8)
y = x.sum(1, keepdim=True)
model = Regression()
trainer = L.Trainer(
    accelerator="cpu",
    devices=2,
    strategy="ddp",
    max_epochs=20,
    accumulate_grad_batches=2,
    log_every_n_steps=1,
    logger=L.pytorch.loggers.CSVLogger("logs", flush_logs_every_n_steps=3),
    callbacks=[EarlyStopping("val_loss", min_delta=100, patience=4), ModelCheckpoint(monitor="val_loss")],
)
tg.protect(trainer)  # added
trainer.fit(model, DataLoader(Noisy(x[:56], y[:56]), 4, shuffle=True), DataLoader(TensorDataset(x[56:], y[56:]), 4))
trainer.validate(model, DataLoader(TensorDataset(x[56:], y[56:]), 4), verbose=False)
if trainer.is_global_zero:
    print("\nRESULT", trainer.global_step, model.means, [one.sum().item() for one in model.parameters()])
