"""A ring whose tasks protect objects: containers that share a list, a generator, and an array that is replaced."""

import os
import sys
import time
import zlib

import numpy as np
from sample import reached, report

import taskgraph as tg

TASKS = 3


class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.seen = framework.protect("seen", [], copy=False)
        self.state = framework.protect("state", {"seen": self.seen, "table": np.zeros(2000, np.int64)})
        self.rng = framework.protect("rng", np.random.default_rng(self.id))

    def set_epoch(self, ctx, epoch):
        self.epoch = epoch
        ctx.compose(self.give, outs=ctx.outbound((self.id + 1) % TASKS, "noise"))
        ctx.compose(self.take, ins=ctx.inbound((self.id - 1) % TASKS, "noise"))

    def give(self, ins, outs):
        reached(self.id, self.epoch)
        time.sleep(0.1 if "STOP_AT" in os.environ else 0)  # so that checkpoints are completed meanwhile
        outs[0].put(int(self.rng.integers(1000)))

    def take(self, ins, outs):
        self.state["table"] = self.state["table"] + ins[0].get()
        self.state["seen"].append(ins[0].get())

    def exit(self):
        if self.id == 0:
            report([zlib.crc32(self.state["table"]), self.seen])


job = tg.Job("graph_objects", TASKS, epochs=20, checkpoint_every=2)
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
