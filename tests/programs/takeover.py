"""Three tasks that read their files in init, and have every kind of state."""

import glob
import os
import sys
import time
from pathlib import Path

import numpy as np

import taskgraph as tg
from taskgraph.core.snapshots import takeover

takeover.RETRY_S = float(os.environ.get("RETRY_S", 60))
FILES = sorted(glob.glob("part-*"))


def add(model, total):
    model += total


class Shard(tg.Task):
    def init(self, framework):
        self.number = sum(int(Path(name).read_text()) for name in FILES[framework.task_id :: 3])
        print("init", framework.task_id, "primary" if framework.is_primary else "backup", flush=True)
        self.own = framework.protect("own", np.zeros(2))
        self.seen = framework.protect("seen", [], copy=False)
        self.shared = framework.protect("shared", np.zeros(50_000), shared=True)
        self.model = framework.replicated("model", lambda: np.zeros(50_000))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.give, outs=ctx.allreduce("total"))
        ctx.update(add, "model", ctx.allreduce("total"))

    def give(self, ins, outs):
        self.own += self.number
        self.shared += 1
        self.seen.append(self.ctx.epoch)
        outs[0].put(self.number)
        if self.ctx.task_id == 0 and self.ctx.epoch == 3:
            os.system(os.environ.get("IN_EPOCH_3", ""))
        if self.ctx.epoch >= 30 and os.path.exists("go-on"):
            time.sleep(0.05)
        elif self.ctx.epoch >= 30:
            self.ctx.shutdown(0)

    def exit(self):
        sums = [self.own[0] / self.number, self.shared[0], self.model[0] / 6]
        return sums == [len(self.seen)] * 3 and self.seen == list(range(len(self.seen)))


if "TOLD" in os.environ:
    Shard.became_backup = lambda self: print("told", self.number - 1, flush=True)

job = tg.Job("shards", 3, epochs=100_000, protect_every=1)
job.set_task_builder(lambda task_id: Shard())
status = job.start()
if job.is_main:
    print("right" if all(job.results) else "wrong")
sys.exit(status)
