"""Several trainers in one program: one diverges, one leaves ranks idle, and one goes on from it with workers.

With the argument ``unequal``, two trainers have data and a loss that differ between the ranks.
"""

import os
import sys

import torch
from torch import nn

import taskgraph as tg

RANK = int(os.environ.get("OMPI_COMM_WORLD_RANK", "0"))
torch.manual_seed(0)
data = torch.randn(70, 301)


def loss(model, x):
    return (model(x) - x[:, :3]).square().mean()


def make(rate):
    model = nn.Sequential(nn.Linear(301, 911), nn.BatchNorm1d(911), nn.Dropout(), nn.Linear(911, 3))
    return model, torch.optim.AdamW(model.parameters(), rate, fused=True)


def report(*words):
    os.write(1, f"{' '.join(map(str, words))}\n".encode())


def after_step(trainer):
    if trainer.step % 10 == 0:
        trainer.on_commit(report, "step", trainer.step)


if "unequal" in sys.argv:
    options = {"batch_size": 8, "tasks": 2, "steps": 2, "strict": False}
    tg.Trainer(*make(0.01), data + RANK, loss, **options).start()
    tg.Trainer(*make(0.01), data, lambda model, x: loss(model, x + RANK), **options).start()
    del options["strict"]
    sys.exit(tg.Trainer(*make(0.01), data, lambda model, x: loss(model, x + 0 * RANK), **options).start())

report("diverged", tg.Trainer(*make(1e30), data, loss, batch_size=8, tasks=3, steps=9).start())
model, optimizer = make(0.01)
options = {"batch_size": 21, "clip_norm": 1.0, "strict": True, "eval_data": data, "shard_optimizer": True}
status = tg.Trainer(model, optimizer, data, loss, tasks=2, steps=3, **options).start()
trainer = tg.Trainer(
    model, optimizer, data, loss, tasks=7, steps=20, seed=1, workers=1, after_step=after_step, **options
)
status |= trainer.start()
tensors = *model.parameters(), model[1].running_var, optimizer.state[model[0].weight]["exp_avg"]
report("result", [one.detach().view(torch.int32).sum().item() for one in tensors], trainer.metrics)
sys.exit(status)
