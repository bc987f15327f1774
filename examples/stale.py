"""Stochastic gradient descent with a bounded staleness, on tasks that are sometimes late.

Each step applies the sum of the gradients of eight steps earlier, so a late task holds up nobody until it is that far
behind. Unlike with a parameter server, the result does not depend on who is late.

    mpirun -n 4 python examples/stale.py
"""

import sys
import time
import zlib

import numpy as np
from sklearn.datasets import load_diabetes
from sklearn.preprocessing import scale

import taskgraph as tg

TASKS, STEPS, STALENESS, BATCH, RATE = 4, 200, 8, 16, 0.002
X, Y = map(scale, load_diabetes(return_X_y=True))


def gradient(w, part, step):
    rows = np.random.default_rng([part, step]).choice(np.arange(part, len(Y), TASKS), BATCH)
    return X[rows].T @ (X[rows] @ w - Y[rows]) / BATCH


class Learner(tg.Task):
    def init(self, framework):
        self.w = np.zeros(X.shape[1])

    def set_epoch(self, ctx, epoch):
        gradients = ctx.allreduce("gradient", delay=STALENESS)
        ctx.compose(self.differentiate, outs=gradients)
        ctx.compose(self.descend, ins=gradients)

    def differentiate(self, ins, outs):
        time.sleep(0.02 if self.ctx.rng.random() < 1 / 8 else 0.002)  # one step in eight is late
        outs[0].put(gradient(self.w, self.ctx.task_id, self.ctx.epoch))

    def descend(self, ins, outs):
        if (total := ins[0].get()) is not None:  # nothing is due in the first steps
            self.w -= RATE * total

    def exit(self):
        return self.w


def plain_loop():
    w, totals = np.zeros(X.shape[1]), []
    for step in range(STEPS):
        totals.append(sum(gradient(w, part, step) for part in range(TASKS)))
        if step >= STALENESS:
            w -= RATE * totals[step - STALENESS]
    return w


job = tg.Job("stale", TASKS, epochs=STEPS, lookahead=4 * STALENESS)
job.set_task_builder(lambda task_id: Learner())
status = job.start()
if job.is_main:
    w = job.results[0]
    np.testing.assert_allclose(w, plain_loop(), atol=1e-12)
    print(
        f"stale: squared error {np.mean((X @ w - Y) ** 2):.4f}, as in a plain loop; checksum {zlib.crc32(w.data):08x}"
    )
sys.exit(status)
