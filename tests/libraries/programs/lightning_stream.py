"""As in Q-learning, each epoch draws its batches from a buffer that the steps fill."""

import lightning as L
import torch

import taskgraph as tg  # added


class Recent(torch.utils.data.IterableDataset):
    def __init__(self, buffer):
        self.buffer = buffer

    def __iter__(self):
        yield from torch.tensor(self.buffer[-14:])[torch.randperm(14)]


class Learner(L.LightningModule):
    def __init__(self):
        super().__init__()
        self.weight, self.buffer = torch.nn.Parameter(torch.ones(())), torch.arange(14.0).tolist()

    def training_step(self, batch):
        self.buffer.append(self.weight.item())
        return (self.weight - batch).square().sum()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.05)


L.seed_everything(0)
model = Learner()
trainer = L.Trainer(accelerator="cpu", max_epochs=4, logger=False, enable_checkpointing=False)
tg.protect(trainer)  # added
trainer.fit(model, torch.utils.data.DataLoader(Recent(model.buffer), 2))
print("\nRESULT", trainer.global_step, model.buffer)
