"""A task whose checkpoint has calls of `on_commit` that wait: with plain arguments, and with an array."""

import os
import sys
import time

import numpy as np
from sample import reached, report

import taskgraph as tg


class Node(tg.Task):
    def init(self, framework):
        self.total = framework.protect("total", np.zeros(1, np.int64))
        self.heard = tg.scratch([])

    def set_epoch(self, ctx, epoch):
        reached(0, epoch)
        time.sleep(0.1 if "STOP_AT" in os.environ else 0)  # so that checkpoints are completed meanwhile
        self.total += epoch
        ctx.compose(lambda ins, outs: None)
        ctx.on_commit(self.hear, epoch, "plain")
        ctx.on_commit(self.hear, epoch, self.total)

    def hear(self, epoch, what):
        self.heard.append((epoch, str(what)))

    def exit(self):
        report([one for one in self.heard if one[0] >= 5])  # a run that stops in epoch 5 leaves its calls to the next


job = tg.Job("graph_calls", 1, epochs=8)
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
