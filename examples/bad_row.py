"""Fit house prices to their areas, until one of eight shards has a bad row. docs/graphs/replay.md shows how to find it.

taskgraph run -n 8 examples/bad_row.py
"""

import math
import sys

import numpy as np

import taskgraph as tg

SHARDS, EPOCHS, BATCH = 8, 50, 10


def read_shard(shard):
    """Return rows of an area and a price. As in many real tables, -1 stands for a missing value."""
    rng = np.random.default_rng(shard)
    areas = rng.integers(30, 300, EPOCHS * BATCH)
    prices = (5 * areas**0.9 * rng.lognormal(0, 0.1, len(areas))).round()
    if shard == 5:
        prices[373] = -1
    return list(zip(areas.tolist(), prices.tolist(), strict=True))


class Fit(tg.Task):
    """Stochastic gradient descent for a power law, on one shard."""

    def init(self, framework):
        self.rows = read_shard(framework.task_id)
        self.weights = np.zeros(2)

    def set_epoch(self, ctx, epoch):
        gradient = ctx.allreduce("gradient")
        ctx.compose(self.differentiate, outs=gradient)
        ctx.compose(self.step, ins=gradient)

    def differentiate(self, ins, outs):
        gradient = np.zeros(2)
        for row in range(self.ctx.epoch * BATCH, (self.ctx.epoch + 1) * BATCH):
            area, price = self.rows[row]
            features = np.array([1, math.log(area / 150)])
            gradient += (features @ self.weights - math.log(price)) * features
        outs[0].put(gradient)

    def step(self, ins, outs):
        self.weights -= 0.5 * ins[0].get() / (SHARDS * BATCH)

    def exit(self):
        return self.weights[1]


if __name__ == "__main__":
    job = tg.Job("prices", SHARDS, epochs=EPOCHS, checkpoint="saved")
    job.set_task_builder(lambda task_id: Fit())
    status = job.start()
    if job.is_main:
        print(f"the price grows with the area to the power of {job.results[0]:.1f}")
    sys.exit(status)
