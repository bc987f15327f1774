"""Tasks whose `init` loads arrays: small and large ones that stay constant, and one that changes."""

import os
import sys

import numpy as np
from sample import bits, reached, report

import taskgraph as tg


class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.small, self.large = np.load("small.npy"), np.load("large.npy")
        with np.load("both.npz") as both:
            self.weights = both["weights"]
        self.u = np.load("small.npy") + self.id

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        epoch = self.ctx.epoch
        reached(self.id, epoch)
        self.u += self.small * self.weights[epoch] + self.large[1000 * epoch]

    def exit(self):
        if self.id == 0:
            report(bits(self.u))


if not os.path.exists("small.npy"):
    np.save("small.npy", np.arange(5.0))
    np.save("large.npy", np.arange(300_000.0) % 97)
    np.savez("both.npz", weights=np.arange(20_000.0) % 7)
for name in ("small.npy", "large.npy", "both.npz"):
    os.utime(name, (0, 0))  # an archive rounds times, and the files must seem unchanged
job = tg.Job("graph_loaded", 2, epochs=10)
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
