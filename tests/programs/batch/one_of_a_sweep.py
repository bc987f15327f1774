"""One run of a parameter study, which writes ``result.RATE``: ``one_of_a_sweep.py EPOCHS RATE``."""

import sys
import time
from pathlib import Path

import numpy as np

import taskgraph as tg

EPOCHS, RATE = map(int, sys.argv[1:])


class Cell(tg.Task):
    def init(self, framework):
        self.u = framework.protect("u", np.zeros(()))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.step)

    def step(self, ins, outs):
        if self.ctx.task_id == 0:
            sys.stdout.write(f"epoch {self.ctx.epoch}\n")
            sys.stdout.flush()
        time.sleep(0.2)
        self.u += RATE

    def exit(self):
        return float(self.u)


job = tg.Job("cells", num_tasks=6, epochs=EPOCHS)
job.set_task_builder(lambda task_id: Cell())
status = job.start()
if job.is_main:
    print("writing", RATE, flush=True)
    time.sleep(100 * Path(f"slow.{RATE}").exists())
    Path(f"result.{RATE}").write_text(str(np.mean(job.results)))
sys.exit(status)
