"""Tasks that protect nothing: they rebind, swap, count, draw from global generators, and hold large constants."""

import collections
import random
import sys
import threading

import numpy as np
from sample import bits, reached, report
from scipy.sparse import diags
from scipy.sparse.linalg import splu

import taskgraph as tg


class Plain(tg.Task):
    def init(self, framework):
        self.id, self.steps, self.lock = framework.task_id, 0, threading.Lock()
        self.constant, self.late = np.arange(30_000.0), np.zeros(5000)
        self.u, self.new = np.random.rand(600), np.zeros(600)
        self.ends, self.recent = self.u[-3:], collections.deque(maxlen=3)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        reached(self.id, self.ctx.epoch)
        if self.steps % 5 == 0:
            self.factors = splu(diags(2 + np.arange(600.0) + self.steps, format="csc"))
        with self.lock:
            self.new[:] = self.factors.solve(self.u) + np.random.rand() + random.random() + self.constant[self.steps]
        self.u, self.new, self.steps = self.new, self.u, self.steps + 1
        self.late[self.steps] = self.ends.sum()
        self.recent.append(float(self.u[0]))

    def exit(self):
        if self.id == 0:
            report([bits(self.u[::100]), bits(self.late[:20]), self.steps, list(self.recent)])


job = tg.Job("graph_attributes", 2, epochs=16, seed=5)
job.set_task_builder(lambda task: Plain())
sys.exit(job.start())
