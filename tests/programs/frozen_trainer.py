"""Train a head on 18 MiB of frozen weights, of which one is edited through ``.data``. Save the model to model.pt."""

import sys
import time

import torch
from torch import nn

import taskgraph as tg

torch.manual_seed(0)
model = nn.Sequential(nn.Linear(2304, 2048).requires_grad_(False), nn.Linear(2048, 1))
model[0].weight[5, 7] = 0
optimizer = torch.optim.SGD(model[1].parameters(), 0.0001)


def loss(model, x):
    return model(x).square().mean()


def after_step(trainer):
    if trainer.step in (1, 12):
        model[0].weight.data[5, 7] += 1
    time.sleep(0.1)  # checkpoints are written meanwhile


options = {"checkpoint": "saved", "checkpoint_every": 4, "protect_every": 2, "after_step": after_step}
trainer = tg.Trainer(model, optimizer, torch.randn(8, 2304), loss, batch_size=4, tasks=2, steps=40, **options)
status = trainer.start()
torch.save(model.state_dict(), "model.pt")
sys.exit(status)
