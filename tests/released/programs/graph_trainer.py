"""A `Trainer`: replicated state, and a slice of the optimizer in each task. All its arithmetic is exact."""

import os
import sys
import time

import torch
from sample import reached, report

import taskgraph as tg


def loss(model, rows):
    step, task = divmod(int(rows[0, 0]), 2)
    reached(task, step)
    time.sleep(0.1 if "STOP_AT" in os.environ else 0)  # so that checkpoints are completed meanwhile
    return model(rows).sum()


model = torch.nn.Linear(2000, 1, bias=False, dtype=torch.float64)
torch.nn.init.zeros_(model.weight)
optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
rows = (torch.arange(40)[:, None] + torch.arange(2000) % 7).double()
trainer = tg.Trainer(model, optimizer, rows, loss, batch_size=2, tasks=2, passes=1, shuffle=False, name="graph_trainer")
status = trainer.start()
if trainer.is_main:
    report(model.weight[0, ::500].tolist())
sys.exit(status)
