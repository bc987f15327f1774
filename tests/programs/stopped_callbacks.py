"""Task 1 appends to files in its callbacks. The first argument says when the job is stopped, if there is one."""

import os
import signal
import sys
import time

import numpy as np

import taskgraph as tg

WHEN = tg.scratch(["".join(sys.argv[1:])])  # it is no part of the computation


def append(path, text):
    with open(path, "a") as file:
        print(text, file=file)


def write(epoch, part):
    append("calls", f"{epoch}{part}")
    if epoch >= 3 and WHEN[0] in ("in a call", "in an endless call"):
        if (epoch, part) == (3, "b"):
            os.kill(os.getpid(), signal.SIGUSR1)
            time.sleep(30 if "endless" in WHEN[0] else 3)  # longer than a rank may stay in a job that has ended
        time.sleep(0.2)


class Cell(tg.Task):
    def init(self, framework):
        self.task_id = framework.task_id
        self.u = framework.protect("u", np.zeros(1))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += 1
        if self.task_id == 1:
            for part in "abc":
                self.ctx.on_commit(write, self.ctx.epoch, part)
            if self.ctx.epoch == 4 and WHEN[0] == "in an endless epoch":
                os.kill(os.getpid(), signal.SIGUSR1)
                time.sleep(30)

    def committed(self, epoch):
        if self.task_id == 1:
            append("committed", epoch)


options = {"stop_timeout_s": 1, "checkpoint_every": 4} if "endless" in WHEN[0] else {}
job = tg.Job(
    "lines", num_tasks=2, epochs=8, checkpoint="saved", inputs={"n": 8}, protect_every=1, abort_grace_s=1, **options
)
job.set_task_builder(lambda task_id: Cell())
sys.exit(job.start())
