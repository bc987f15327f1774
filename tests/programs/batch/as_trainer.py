"""A linear model under `tg.Trainer`, with the arguments and the output of the other programs of this folder."""

import os
import sys

import plain
import torch

import taskgraph as tg

EPOCHS, SECONDS, _ = plain.arguments()
torch.manual_seed(0)
x = torch.randn(600, 4)
model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters(), lr=0.01)


def loss(model, batch):
    return torch.nn.functional.mse_loss(model(batch[0]), batch[1])


def after_step(trainer):
    if os.environ.get("SLURM_PROCID", "0") == "0":
        plain.begin(trainer.step, SECONDS)


data = torch.utils.data.TensorDataset(x, x.sum(1, keepdim=True))
trainer = tg.Trainer(model, optimizer, data, loss, batch_size=60, tasks=3, steps=EPOCHS, after_step=after_step)
status = trainer.start()
if trainer.is_main:
    print(*plain.lines([plain.digest(model.weight.detach().numpy())]))
sys.exit(status)
