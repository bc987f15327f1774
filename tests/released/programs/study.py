"""A script of four jobs that write files: a spin-up, and a sweep whose trials share a name. It stops in the third."""

import os
import sys
from pathlib import Path

import numpy as np
from sample import bits, reached, report

import taskgraph as tg


def append(path, line):
    with open(path, "a") as file:
        print(line, file=file)


class Cell(tg.Task):
    def __init__(self, start, rate):
        self.start, self.rate = start, rate

    def init(self, framework):
        self.u = framework.protect("u", self.start + framework.task_id)

    def set_epoch(self, ctx, epoch):
        if self.rate >= 3:  # whether the finished jobs are computed again depends on the directory and the libraries
            reached(ctx.task_id, 8 * (self.rate - 3) + epoch)
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u[:] = (self.u * self.rate + self.ctx.epoch) % 1009
        if self.ctx.task_id == 0:
            self.ctx.on_commit(Path(f"results/{self.rate}-{self.ctx.epoch}").write_text, bits(self.u))
            if self.rate >= 3:
                self.ctx.on_commit(append, f"results/{self.rate}.log", self.ctx.epoch)

    def exit(self):
        return self.u


def run(name, start, rate):
    job = tg.Job(name, 2, epochs=8, inputs={"start": start, "rate": rate}, resume="idempotent")
    job.set_task_builder(lambda task: Cell(start, rate))
    if status := job.start():
        sys.exit(status)
    return job.results[0] + job.results[1]


os.makedirs("results", exist_ok=True)
start = run("spin-up", np.arange(2), 1)
ends = [bits(run("trial", start, rate)) for rate in (2, 3, 4)]
report([ends, {path.name: path.read_text() for path in sorted(Path("results").iterdir())}])
