"""A graph of three tasks whose rank 1 runs given code at given moments. Arguments: pairs of a moment and code.

The moments are ``import`` (before that of taskgraph), ``before``, ``epoch`` (the fifth, once) and ``after``.
Two more pairs set the number of ``jobs``, and the ``status`` with which a job shuts down.
"""

import os
import signal
import sys
import time

import numpy as np

RANK = int(os.environ["OMPI_COMM_WORLD_RANK"])
CODE = dict(zip(sys.argv[1::2], sys.argv[2::2], strict=True))


def at(moment, ranks=(1,)):
    if RANK in ranks:
        exec(CODE.pop(moment, ""), globals())


def die():
    os.kill(os.getpid(), signal.SIGKILL)


def hang():
    print("hangs", flush=True)
    time.sleep(60)


at("import")

import taskgraph as tg  # noqa: E402


class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.x = framework.protect("x", np.full(1, self.id))

    def set_epoch(self, ctx, epoch):
        self.epoch = epoch
        ctx.compose(self.give, outs=ctx.outbound(ctx.neighbors("right"), "x"))
        ctx.compose(self.take, ins=ctx.inbound(ctx.neighbors("left"), "x"))

    def give(self, ins, outs):
        if self.epoch == 4:
            at("epoch")
        if self.epoch == 9 and "status" in CODE:
            self.ctx.shutdown(int(CODE["status"]))
        outs[0].put(self.x)

    def take(self, ins, outs):
        self.x += ins[0].get()

    def exit(self):
        if self.id == 0:
            print("sum", self.x[0], flush=True)


def start():
    job = tg.Job("waited", num_tasks=3, epochs=10)
    job.set_task_builder(lambda task_id: Node())
    job.add_topology(tg.topology.Ring())
    return job.start()


at("before")
at("first", ranks=(0,))
status = max(start() for _ in range(int(CODE.get("jobs", 1))))
at("after")
sys.exit(status)
