"""Tasks whose checkpoint has values on their way: in a channel with a delay, and in a collective with one."""

import os
import sys
import time

import numpy as np
from sample import reached, report

import taskgraph as tg


class Node(tg.Task):
    def init(self, framework):
        self.x = framework.protect("x", np.full(2, framework.task_id + 1))

    def set_epoch(self, ctx, epoch):
        reached(ctx.task_id, epoch)
        time.sleep(0.05 if "STOP_AT" in os.environ else 0)  # so that checkpoints are completed meanwhile
        total = ctx.allreduce("total", among=[0, 1], delay=3)
        ctx.compose(self.give, outs=[ctx.outbound(1 - ctx.task_id, ("x", 1), delay=2), total])
        ctx.compose(self.take, ins=[ctx.inbound(1 - ctx.task_id, ("x", 1), delay=2), total])

    def give(self, ins, outs):
        for channel in outs:
            channel.put(self.x)

    def take(self, ins, outs):
        for channel in ins:
            self.x[:] = 3 * self.x + (1 if channel.get() is None else channel.get())

    def exit(self):
        if self.ctx.task_id == 0:
            report(self.x.tolist())


job = tg.Job("graph_delays", 2, epochs=12)
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
