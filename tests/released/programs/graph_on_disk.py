"""Tasks with snapshots on disk. Markers say that the calls of `on_commit` in their checkpoint have been made."""

import os
import sys
import time
from pathlib import Path

import numpy as np
from sample import reached, report

import taskgraph as tg


def append(text):
    with open("calls.txt", "a") as file:
        print(text, file=file)


class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.total = framework.protect("total", np.zeros(1, np.int64))

    def set_epoch(self, ctx, epoch):
        reached(self.id, epoch)
        time.sleep(0.1 if "STOP_AT" in os.environ else 0)  # so that the signal arrives before the end
        self.total += epoch
        ctx.compose(lambda ins, outs: None)
        if self.id == 0:
            ctx.on_commit(append, int(self.total[0]))

    def exit(self):
        if self.id == 0:
            report(Path("calls.txt").read_text().split())


job = tg.Job("graph_on_disk", 2, epochs=12, snapshots="disk")
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
