"""Fit a linear model by gradient descent: a graph of eight tasks, whose gradients an all-reduce sums.

mpirun -n 4 python examples/descent.py
"""

import sys

import numpy as np

import taskgraph as tg


class Learner(tg.Task):
    def init(self, framework):
        self.x = np.random.default_rng(framework.task_id).normal(size=(1000, 4))
        self.y = self.x @ [1.0, 2.0, 3.0, 4.0]
        self.w = np.zeros(4)

    def set_epoch(self, ctx, epoch):
        gradient = ctx.allreduce("gradient")
        ctx.compose(self.differentiate, outs=gradient)
        ctx.compose(self.descend, ins=gradient)

    def differentiate(self, ins, outs):
        outs[0].put(self.x.T @ (self.x @ self.w - self.y) / len(self.x))

    def descend(self, ins, outs):
        self.w -= 0.0005 * ins[0].get()

    def exit(self):
        return self.w


job = tg.Job("descent", num_tasks=8, epochs=1000)
job.set_task_builder(lambda task_id: Learner())
status = job.start()
if job.is_main:
    print(job.results[0].round(6))
sys.exit(status)
