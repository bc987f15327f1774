"""Four tasks log a falling loss for 1000 epochs, and one logs a second number now and then.

With ``loop`` they do so in `tg.run`. With ``ahead`` they do not communicate, and a slow task ends the job.
"""

import os
import signal
import sys
import time
import zlib
from pathlib import Path

import numpy as np

import taskgraph as tg
from taskgraph.core.snapshots import log

EPOCHS = 1000
log.RANK_ROWS, log.TASK_ROWS = 100, 0  # so that rows are written between snapshots


def record(to, task, epoch):
    to.log(loss=(task + 1) / (epoch + 1))
    if task == 3:
        time.sleep(0.001)
        if os.environ.get("STOP_AT") == str(epoch):
            os.kill(os.getpid(), signal.SIGUSR1)
        if epoch % 100 == 99:
            to.log(seen=epoch)


class Learner(tg.Task):
    def init(self, framework):
        self.steps = framework.protect("steps", np.zeros(1, int))

    def set_epoch(self, ctx, epoch):
        channels = [] if "ahead" in sys.argv else [ctx.allgather("x")]
        ctx.compose(lambda ins, outs: [out.put(epoch) for out in outs], outs=channels)
        ctx.compose(self.step, ins=channels)

    def step(self, ins, outs):
        record(self.ctx, self.ctx.task_id, int(self.steps[0]))
        self.steps += 1
        if self.ctx.task_id == 3 and self.steps[0] == EPOCHS:
            self.ctx.shutdown()


def fit(comm):
    for step in comm.steps(EPOCHS):
        comm.allgather(step)
        record(comm, comm.rank, step)


if "loop" in sys.argv:
    tg.run(fit, tasks=4, name="logged")
else:
    job = tg.Job("logged", 4, lookahead=64 * ("ahead" in sys.argv))
    job.set_task_builder(lambda task_id: Learner())
    status = job.start()
    if job.is_main and "TASKGRAPH_LOG" in os.environ:  # chaos would let a file with a repeated line pass
        print(zlib.crc32(Path(os.environ["TASKGRAPH_LOG"]).read_bytes()))
    sys.exit(status)
