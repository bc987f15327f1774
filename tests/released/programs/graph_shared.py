"""A task whose protected model refers to the driver's configuration."""

import os
import sys
from types import SimpleNamespace

from sample import reached, report

import taskgraph as tg


class Decaying(tg.Task):
    def init(self, framework):
        self.model = framework.protect("model", {"config": config, "w": 1.0})

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        reached(0, self.ctx.epoch)
        self.model["w"] *= self.model["config"].rate

    def exit(self):
        report(self.model["w"])


config = SimpleNamespace(rate=float(os.environ.get("RATE", "0.5")))
job = tg.Job("graph_shared", 1, epochs=8)
job.set_task_builder(lambda task: Decaying())
status = job.start()
print("the driver has", config.rate)
sys.exit(status)
