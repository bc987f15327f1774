"""A task whose checkpoint has marks of files: an open one, one of its calls, and one that it loads and saves."""

import sys
from pathlib import Path

from sample import reached, report

import taskgraph as tg


def append(epoch):
    with open("calls.txt", "a") as file:
        print(epoch, file=file)


class Node(tg.Task):
    def init(self, framework):
        self.rows = open("rows.txt", "w")
        self.rows.write("header\n")
        Path("total.txt").write_text("0")

    def set_epoch(self, ctx, epoch):
        reached(0, epoch)
        ctx.compose(lambda ins, outs: None)
        print(epoch, file=self.rows, flush=True)
        Path("total.txt").write_text(str(int(Path("total.txt").read_text()) + epoch))
        ctx.on_commit(append, epoch)


job = tg.Job("graph_appends", 1, epochs=8)
job.set_task_builder(lambda task: Node())
status = job.start()
if not status:
    report([Path(name).read_text() for name in ("rows.txt", "calls.txt", "total.txt")])
sys.exit(status)
