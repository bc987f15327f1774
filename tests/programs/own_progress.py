"""A graph that counts calls. In its first launch the count stops at 37, although the epochs go on."""

import sys
import time
from pathlib import Path

import taskgraph as tg
from taskgraph.core.protocol.pulse import OwnProgress

LAUNCHED = Path(sys.argv[1])
IS_RELAUNCH = LAUNCHED.exists()


class Ticker(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(self.tick)

    def tick(self, ins, outs):
        time.sleep(0.01)
        LAUNCHED.touch()
        if IS_RELAUNCH:
            self.ctx.shutdown()


class Calls(tg.Job):
    def _own_progress(self, epochs):
        return OwnProgress("call", min(epochs // 2, 37), detail="2 running")


job = Calls("calls", 2, progress="bar")
job.set_task_builder(lambda task_id: Ticker())
sys.exit(job.start())
