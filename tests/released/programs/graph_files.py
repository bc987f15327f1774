"""Two tasks that write files in their epochs: they append, overwrite, replace, create and remove them."""

import os
import sys
from pathlib import Path

import numpy as np
from sample import reached, report

import taskgraph as tg


class Node(tg.Task):
    def init(self, framework):
        self.id, self.total = framework.task_id, 0
        self.log = open(f"out/log{self.id}.txt", "w")
        self.log.write("header\n")

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        epoch = self.ctx.epoch
        reached(self.id, epoch)
        self.total += epoch + self.id
        print(epoch, self.total, file=self.log)
        with open(f"out/rows{self.id}.txt", "a") as rows:
            print(self.total, file=rows)
        np.save(f"out/latest{self.id}.npy", np.arange(3) + self.total)
        Path(f"out/best{self.id}.tmp").write_text(str(self.total))
        os.replace(f"out/best{self.id}.tmp", f"out/best{self.id}.txt")
        Path(f"out/frame{self.id}-{epoch}").write_text(str(self.total))
        if epoch >= 2:
            os.remove(f"out/frame{self.id}-{epoch - 2}")

    def exit(self):
        self.log.close()


def content_of(path):
    return np.load(path).tolist() if path.suffix == ".npy" else path.read_text()


os.makedirs("out", exist_ok=True)
job = tg.Job("graph_files", 2, epochs=10)
job.set_task_builder(lambda task: Node())
status = job.start()
if not status:
    report([(path.name, content_of(path)) for path in sorted(Path("out").iterdir()) if path.name[0] != "."])
sys.exit(status)
