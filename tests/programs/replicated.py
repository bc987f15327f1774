"""Six tasks share a model, and the first two a counter as well. Compares the result with that of a plain loop."""

import argparse
import os
import sys
import time

import numpy as np

import taskgraph as tg

parser = argparse.ArgumentParser()
parser.add_argument("--flip", choices=["once", "always"])
parser.add_argument("--slow", action="store_true")
ARGS = parser.parse_args()
TASKS, EPOCHS, PRIME = 6, 200 if ARGS.slow else 60, 1_000_003


def build():
    return {"w": np.arange(20_000), "steps": 0}


def descend(model, total):
    model["w"][:] = (model["w"] + total) % PRIME
    model["steps"] += 1
    # This stands for faulty hardware. The audit does not look at the environment, and a rollback leaves it alone.
    if ARGS.flip and model["steps"] == 31 and os.environ["OMPI_COMM_WORLD_RANK"] == "1":
        model["w"][777] ^= ARGS.flip == "always" or "FLIPPED" not in os.environ
        os.environ["FLIPPED"] = "1"


def add(counter, delayed):
    return counter + (delayed or 0)


class Learner(tg.Task):
    def init(self, framework):
        self.model = framework.replicated("model", build)
        if framework.task_id < 2:
            self.counter = framework.replicated("counter", lambda: np.zeros(1, int), among=[0, 1])

    def set_epoch(self, ctx, epoch):
        if ctx.task_id < 2:
            delayed = ctx.broadcast("epoch", among=[0, 1], delay=2)
            ctx.update(add, "counter", delayed)
            if ctx.task_id == 0:
                ctx.compose(lambda ins, outs: outs[0].put(epoch), outs=delayed)
        ctx.compose(self.differentiate, outs=ctx.allreduce("gradient"))
        ctx.update(descend, "model", ctx.allreduce("gradient"))

    def differentiate(self, ins, outs):
        time.sleep(0.02 * (ARGS.slow and self.ctx.task_id < 2))
        outs[0].put(self.model["w"] * self.ctx.task_id + self.ctx.epoch)

    def exit(self):
        return self.model["w"], self.counter if self.ctx.task_id < 2 else None


job = tg.Job("replicated", TASKS, epochs=EPOCHS, strict=True)
job.set_task_builder(lambda task_id: Learner())
status = job.start()
if job.is_main:
    w = build()["w"]
    for epoch in range(EPOCHS):
        w = (w + sum(w * task + epoch for task in range(TASKS))) % PRIME
    is_right = all((found == w).all() for found, _ in job.results) and job.results[1][1] == sum(range(EPOCHS - 2))
    print("right" if is_right else "wrong")
sys.exit(status)
