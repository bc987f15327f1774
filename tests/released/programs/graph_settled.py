"""A stop in a long epoch. The calls that its checkpoint has as pending have been made, and a mark beside it says so."""

import os
import sys
import time

import numpy as np
from sample import reached, report

import taskgraph as tg


def append(epoch):
    with open("lines", "a") as file:
        print(epoch, file=file)


class Node(tg.Task):
    def init(self, framework):
        self.total = framework.protect("total", np.zeros(1, np.int64))

    def set_epoch(self, ctx, epoch):
        reached(0, epoch)
        time.sleep(30 if os.environ.get("STOP_AT") == str(epoch) else 0)
        self.total += epoch
        ctx.compose(lambda ins, outs: None)
        ctx.on_commit(append, epoch)

    def exit(self):
        report([int(self.total[0]), open("lines").read()])


job = tg.Job("graph_settled", 1, epochs=8, checkpoint_every=5, stop_timeout_s=0, code_version=1)
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
