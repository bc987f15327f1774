"""Two tasks without a channel. Task 0 waits in epoch 20 until task 1 has run ahead. The argument says what follows."""

import sys
import time
from pathlib import Path

import numpy as np

import taskgraph as tg

CASE, LAST = sys.argv[1], 20
LEVEL, AHEAD = Path("task 1 is level"), Path("task 1 is ahead")


def wait_for(mark, limit_s):
    deadline = time.monotonic() + limit_s
    while not mark.exists() and time.monotonic() < deadline:
        time.sleep(0.01)
    return mark.exists()


class Counter(tg.Task):
    def init(self, framework):
        self.count = framework.protect("count", np.zeros((), int))
        self.lost = 0

    def set_epoch(self, ctx, epoch):
        is_odd = ctx.task_id == 1 and epoch == LAST + 2
        ins = [ctx.inbound(0, "odd")] * (is_odd and CASE == "never sent")
        outs = [ctx.outbound(0, "odd")] * (is_odd and CASE == "unheard")
        ctx.compose(self.wait if ctx.task_id == 0 else self.hurry, ins, outs)

    def wait(self, ins, outs):
        self.count += time.time_ns() % 1000 if CASE == "clock" else 1
        if self.ctx.task_id == 0:
            self.ctx.on_commit(print, "committed", self.ctx.epoch)
        if self.ctx.epoch != LAST:
            return
        may_run_ahead = CASE not in ("all shut down", "unprotected")
        assert wait_for(LEVEL, 30)
        assert wait_for(AHEAD, 30 if may_run_ahead else 1) == may_run_ahead
        if CASE == "errors":
            raise ValueError("the earlier error")
        if CASE not in ("unheard", "never sent"):
            self.ctx.shutdown(3)

    def hurry(self, ins, outs):
        self.count += 1
        for out in outs:
            out.put(None)
        if self.ctx.epoch == LAST and CASE == "all shut down":
            self.ctx.shutdown(1)
        if self.ctx.epoch == LAST:
            LEVEL.touch()
        if self.ctx.epoch == LAST + 1:
            AHEAD.touch()
            if CASE == "errors":
                raise ValueError("the later error")
            if CASE == "shutdown":
                self.ctx.shutdown(9)

    def exit(self):
        return int(self.count)


class Forgetful(Counter):
    def set_epoch(self, ctx, epoch):
        self.lost += 1
        super().set_epoch(ctx, epoch)


class LateInTurns(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: time.sleep(0.03 * ((epoch + ctx.task_id) % 2)))


job = tg.Job("ahead", 2, epochs=400, progress="lines") if CASE == "turns" else tg.Job("ahead", 2, lookahead=32)
job.set_task_builder(lambda task_id: {"unprotected": Forgetful, "turns": LateInTurns}.get(CASE, Counter)())
status = job.start()
if job.is_main:
    print("results", job.results)
sys.exit(status)
