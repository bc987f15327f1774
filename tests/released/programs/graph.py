"""A ring with arrays of several kinds, state that saves itself, and a large array of which little changes."""

import json
import os
import sys
import time
import zlib

import numpy as np
from sample import bits, reached, report

import taskgraph as tg

TASKS = 3


class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.sums = framework.protect("sums", np.full((2, 3), 1.0 + self.id, order="F"))
        self.record = framework.protect("record", np.zeros(2, [("count", ">i4"), ("pair", "<f4", (2,))]))
        self.table = framework.protect("table", np.zeros(40_000, np.int64))
        self.seen = []
        framework.protect("seen", save=lambda: json.dumps(self.seen).encode(), load=self.load)

    def load(self, data):
        self.seen = json.loads(data)

    def set_epoch(self, ctx, epoch):
        self.epoch, self.noise = epoch, int(ctx.rng.integers(1000))
        ctx.compose(self.give, outs=ctx.outbound((self.id + 1) % TASKS, "sums"))
        ctx.compose(self.take, ins=ctx.inbound((self.id - 1) % TASKS, "sums"))

    def give(self, ins, outs):
        reached(self.id, self.epoch)
        time.sleep(0.1 if "STOP_AT" in os.environ else 0)  # so that checkpoints are completed meanwhile
        outs[0].put(self.sums.copy())

    def take(self, ins, outs):
        self.sums[:] = self.sums / 2 + ins[0].get() + self.noise
        self.record["count"] += self.noise
        self.record["pair"] += (self.epoch, 0.25)
        self.table[self.epoch] = self.noise
        self.seen.append(self.noise)

    def exit(self):
        if self.id == 0:
            report([bits(self.sums), bits(self.record), zlib.crc32(self.table), self.seen])


job = tg.Job("graph", TASKS, epochs=20, seed=7, checkpoint_every=2)
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
