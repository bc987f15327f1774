"""A `Trainer` with shuffling, random numbers, a buffer, a schedule and a lone last sample. Its sums are exact."""

import os
import sys
import time

import torch
from sample import reached, report

import taskgraph as tg

steps = tg.scratch(set())


def loss(model, rows):
    if (step := schedule.last_epoch) not in steps:
        steps.add(step)
        reached(0, step)
    time.sleep(0.05 if "STOP_AT" in os.environ else 0)  # so that checkpoints are completed meanwhile
    model.total += rows[0, 0]
    return model(rows * torch.randint(4, rows.shape) + model.total).sum()


model = torch.nn.Linear(50, 1, dtype=torch.float64)
model.register_buffer("total", torch.zeros((), dtype=torch.float64))
for parameter in model.parameters():
    torch.nn.init.zeros_(parameter)
optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
rows = (torch.arange(20)[:, None] + torch.arange(50) % 7).double()
options = {"batch_size": 16, "tasks": 5, "passes": 6, "schedule": schedule, "name": "graph_shuffled"}
trainer = tg.Trainer(model, optimizer, rows, loss, **options)
status = trainer.start()
if trainer.is_main:
    report([*model.weight[0, ::7].tolist(), model.bias.item(), model.total.item()])
sys.exit(status)
