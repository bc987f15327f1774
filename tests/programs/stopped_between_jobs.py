"""Two jobs. If there is a file `limit`, the rank of task 1 gets a signal when the first has all but finished."""

import os
import signal
import sys
import time
from pathlib import Path

import numpy as np

import taskgraph as tg


def warn_of_limit(where):
    if os.path.exists("limit") and where == sys.argv[1]:
        os.kill(os.getpid(), signal.SIGUSR1)


class Cell(tg.Task):
    def __init__(self, rate):
        self.rate = rate

    def init(self, framework):
        self.is_warned = (self.rate, framework.task_id) == (1, 1)
        self.u = framework.protect("u", np.zeros(1))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.u += self.rate
        if self.is_warned and self.ctx.epoch == 99:
            time.sleep(0.2)  # the root has begun this epoch too
            warn_of_limit("last epoch")
        if self.rate == 2 and os.path.exists("limit"):
            time.sleep(0.1)

    def exit(self):
        if self.is_warned:
            warn_of_limit("exit")
        return self.u


for rate in (1, 2):
    job = tg.Job(f"rate-{rate}", num_tasks=2, epochs=100, checkpoint="saved")
    job.set_task_builder(lambda task_id, rate=rate: Cell(rate))
    if status := job.start():
        sys.exit(status)
    if job.is_main:
        Path(f"answer-{rate}").write_text(str(job.results[1][0]))
