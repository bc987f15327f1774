"""A graph protects PyTorch's containers, optimizers and loaders as they are."""

from __future__ import annotations

import pytest
import torch
from torch import nn

import taskgraph as tg


@pytest.mark.parametrize(
    "model",
    [
        nn.ModuleDict({"head": nn.Linear(3, 1)}),
        nn.ParameterDict({"w": nn.Parameter(torch.ones(3))}),
        nn.ParameterList([torch.ones(3)]).requires_grad_(False),
    ],
    ids=lambda model: type(model).__name__,
)
def test_a_model_does_not_become_an_array(model):
    assert tg.Framework(0, 1, True, print).protect("model", model) is model


LEARNER = """
import sys, torch, taskgraph as tg
import multiprocessing.process

# Workers that are killed leave their directories.
multiprocessing.process.current_process()._config["tempdir"] = sys.argv[1]

class Noisy(torch.utils.data.Dataset):
    def __len__(self):
        return 64

    def __getitem__(self, index):
        return torch.rand(128) + index / 64

class Learner(tg.Task):
    def init(self, framework):
        torch.manual_seed(framework.task_id)
        order = torch.Generator().manual_seed(framework.task_id)
        loader = torch.utils.data.DataLoader(Noisy(), batch_size=4, shuffle=True, generator=order, num_workers=1)
        self.batches = framework.protect("batches", iter(loader))
        model = torch.nn.Linear(128, 32)
        self.model, self.optimizer = framework.protect("net", (model, torch.optim.Adam(model.parameters())))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.optimizer.zero_grad()
        self.model(next(self.batches)).square().sum().backward()
        self.optimizer.step()

    def exit(self):
        return self.model.weight.sum().item().hex()

for faults in ("", "kill rank=1 epoch=4"):
    job = tg.Job("learner", num_tasks=2, epochs=8, strict=1, faults=faults, protect_every=3)
    job.set_task_builder(lambda task_id: Learner())
    assert job.start() == 0
    if job.is_main:
        print(job.results)
"""


@pytest.mark.soak
def test_a_loader_with_workers_and_an_optimizer_are_restored_without_a_warning(mpirun, tmp_path):
    env = {"TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    done = mpirun.run(LEARNER, ranks=2, args=[tmp_path], env=env, timeout_s=240)
    whole, recovered = done.stdout.splitlines()
    assert (done.status, recovered) == (0, whole) and "fault injected" in done.stderr, done
    assert "Warning" not in done.stderr, done
