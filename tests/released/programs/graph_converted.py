"""A task that protects numbers, a tuple and a deque, which its release has turned into arrays."""

import collections
import sys

import numpy as np
from sample import reached, report

import taskgraph as tg


class Counting(tg.Task):
    def init(self, framework):
        self.steps = framework.protect("count", 0)
        self.time = framework.protect("time", 0.0)
        self.scale = framework.protect("scale", np.float32(1))
        self.pair = framework.protect("pair", (1.0, 2.0))
        self.sums = framework.protect("sums", collections.deque([0.0, 0.0]))
        self.types = self.types_now()

    def types_now(self):
        return [type(one).__name__ for one in (self.steps, self.time, self.scale, self.pair, self.sums)]

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        reached(0, self.ctx.epoch)
        assert self.types_now() == self.types
        self.steps += 1
        self.time += 0.25
        self.scale *= np.float32(1.5)
        self.sums[self.ctx.epoch % 2] += self.time * self.pair[1]

    def exit(self):
        report([int(self.steps), float(self.time), float(self.scale), *map(float, self.sums)])


job = tg.Job("graph_converted", 1, epochs=8)
job.set_task_builder(lambda task: Counting())
sys.exit(job.start())
