"""A ring of eight tasks, of which the first half is slow. Arguments: epochs, ms of a slow task, then NAME=VALUE.

``kib`` is the size of a task's state and of its values, ``careless=1`` leaves a counter unprotected, and
``weighted=1`` tells the job which tasks are slow.
"""

import os
import sys
import time
import zlib

import numpy as np

import taskgraph as tg

TASKS = 8
EPOCHS, MS = int(sys.argv[1]), float(sys.argv[2])
OPTIONS = {name: int(value) for name, value in (word.split("=") for word in sys.argv[3:])}


class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.x = framework.protect("x", np.full(128 * OPTIONS.get("kib", 1), self.id, dtype=float))
        self.seen = framework.protect("seen", {"epochs": 0})
        self.count = 0

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.give, outs=ctx.outbound(ctx.neighbors("right"), "x"))
        ctx.compose(self.take, ins=ctx.inbound(ctx.neighbors("left"), "x"))
        if epoch == EPOCHS - 1:
            ctx.shutdown(0)
        if self.id == 0 and epoch % 10 == 0:
            ctx.on_commit(print, "passed", epoch, flush=True)

    def give(self, ins, outs):
        time.sleep(MS / 1000 * (self.id < TASKS // 2))
        outs[0].put(self.x + self.seen["epochs"])

    def take(self, ins, outs):
        self.x[:] = 0.4 * self.x + 0.5 * ins[0].get()
        self.seen["epochs"] += 1
        if OPTIONS.get("careless"):
            self.count += 1

    def exit(self):
        print(f"result {self.id} {zlib.crc32(self.x)} {self.seen['epochs']}", flush=True)
        print(f"task {self.id} ends on rank {os.environ.get('OMPI_COMM_WORLD_RANK')}", file=sys.stderr, flush=True)


weights = [9] * 4 + [1] * 4 if OPTIONS.get("weighted") else None
# For all that the job knows it has far to go, so a move pays however slow the machine is.
job = tg.Job("lopsided", num_tasks=TASKS, epochs=10**6, weights=weights)
job.set_task_builder(lambda task_id: Node())
job.add_topology(tg.topology.Ring())
sys.exit(job.start())
