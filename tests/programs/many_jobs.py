"""Runs many jobs in one driver, and prints what the process holds after each: ``many_jobs.py KIND JOBS [fail]``."""

import contextlib
import json
import os
import sys
from functools import partial

import numpy as np

import taskgraph as tg

KIND, JOBS, FAILS = sys.argv[1], int(sys.argv[2]), sys.argv[3:] == ["fail"]
SIZE = 1 << 20


class Part(tg.Task):
    def __init__(self, fails):
        self.fails = fails

    def init(self, framework):
        self.u = framework.protect("u", np.ones(SIZE))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += increment(self.fails and self.ctx.epoch == 2 and self.ctx.task_id == 1)

    def exit(self):
        return self.u[0]


def increment(fails):
    if fails:
        raise ArithmeticError("unstable")
    return 1


def graph(name, fails):
    job = tg.Job(name, num_tasks=2, epochs=3, backups=1, checkpoint="saved")
    job.set_task_builder(lambda task_id: Part(fails))
    return job.start() == 0 and job.results == [4, 4]


def relax(comm, fails):
    u = np.ones(SIZE)
    for step in comm.steps(3):
        u += comm.allreduce(increment(fails and step == 2 and comm.rank == 1))
    return u[0]


def run(name, fails):
    return tg.run(relax, (fails,), tasks=2, name=name, checkpoint="saved") in (7, None)


def block(fails):
    return np.ones(SIZE) * increment(fails)


def total(pool, fails):
    return sum(one[0] for one in pool.map(block, [False, fails]))


def pool(name, fails):
    return tg.pool(partial(total, fails=fails), name=name, checkpoint="saved") in (2, None)


def trainer(name, fails):
    import torch

    def loss(model, batch):
        return model(batch).sum() * increment(fails and job.step == 2)

    torch.manual_seed(0)
    model = torch.nn.Linear(1000, 1000)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1, momentum=0.9)
    options = {"batch_size": 2, "tasks": 2, "steps": 3, "check_loss": False, "name": name, "checkpoint": "saved"}
    job = tg.Trainer(model, optimizer, torch.ones(8, 1000), loss, **options)
    return job.start() == 0


def held():
    with open("/proc/self/statm") as memory, open("/proc/self/maps") as maps:
        return {
            "MiB": int(memory.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") >> 20,
            "descriptors": len(os.listdir("/proc/self/fd")),
            "mappings": sum("/" in line for line in maps),
            "threads": len(os.listdir("/proc/self/task")),
        }


if __name__ == "__main__":
    for number in range(JOBS):
        fails, is_right = FAILS and (JOBS - number) % 2 == 0, False
        with contextlib.suppress(ArithmeticError, SystemExit):
            is_right = globals()[KIND](f"trial{number}", fails)
        assert is_right != fails
        with open(f"held.{os.getpid()}", "a") as file:
            print(json.dumps(held()), file=file)
