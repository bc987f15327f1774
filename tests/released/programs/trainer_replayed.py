"""A `Trainer` with random numbers, a buffer, an unused parameter and evaluations. Its sums are exact."""

import sys

import torch

import taskgraph as tg


def loss(model, rows):
    if model.training:
        model.total += rows[0, 0]
    return model(rows * torch.randint(4, rows.shape) + model.total).sum()


model = torch.nn.Linear(50, 1, dtype=torch.float64)
model.unused = torch.nn.Parameter(torch.empty(3, dtype=torch.float64))
model.register_buffer("total", torch.zeros((), dtype=torch.float64))
for parameter in model.parameters():
    torch.nn.init.zeros_(parameter)
optimizer = torch.optim.SGD(model.parameters(), lr=1, momentum=0.5)
schedule = torch.optim.lr_scheduler.StepLR(optimizer, 4, 0.5)
rows = (torch.arange(20)[:, None] + torch.arange(50) % 7).double()
options = {"schedule": schedule, "eval_data": rows[:16], "shard_optimizer": sys.argv[1] == "divided"}
sys.exit(tg.Trainer(model, optimizer, rows, loss, batch_size=16, tasks=5, passes=3, **options).start())
