"""A task whose protected objects refer to its protected array, to replicated state, and to one text from many rows."""

import sys

import numpy as np
from sample import reached, report

import taskgraph as tg


def add_one(model):
    model["w"] += 1


class Aliasing(tg.Task):
    def init(self, framework):
        self.u = framework.protect("u", np.zeros(6))
        self.model = framework.replicated("model", lambda: {"w": np.zeros(3)})
        self.late = framework.protect("late", {"rows": []})
        self.constant = [np.arange(at % 7) for at in range(2000)]

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)
        ctx.update(add_one, "model")

    def step(self, ins, outs):
        late = self.late
        reached(0, self.ctx.epoch)
        if self.ctx.epoch == 2:
            late.update(whole=self.u, tail=self.u[2:], w=self.model["w"][1:], text=str(list(range(50))))
        if self.ctx.epoch >= 2:
            late["whole"] += 1
            late["tail"] += late["w"].sum()
            late["rows"] += [{"text": late["text"], "at": at} for at in range(50)]

    def exit(self):
        report([self.u.tolist(), all(row["text"] is self.late["text"] for row in self.late["rows"])])


job = tg.Job("graph_aliases", 1, epochs=8)
job.set_task_builder(lambda task: Aliasing())
sys.exit(job.start())
