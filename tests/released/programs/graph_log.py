"""A task whose checkpoint has a log: some rows are in a segment, and the others are not written yet."""

import os
import sys
import time

from sample import reached, report

import taskgraph as tg


class Node(tg.Task):
    def set_epoch(self, ctx, epoch):
        reached(0, epoch)
        time.sleep(0.3 if "STOP_AT" in os.environ else 0)  # rows are written once a second
        ctx.compose(lambda ins, outs: None)
        ctx.log(loss=epoch / 4)


job = tg.Job("graph_log", 1, epochs=8, log="log.csv")
job.set_task_builder(lambda task: Node())
status = job.start()
if not status:
    with open("log.csv") as file:
        report(file.read())
sys.exit(status)
