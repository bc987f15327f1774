"""A rank receives the messages of a generation after it has ended. Run it on three ranks, each a host of its own.

In each scenario rank 2 dies just before another rank sends a message, and the receiver stays between the two
generations for a while. The main rank prints whether the results are those of plain NumPy.
"""

import itertools
import os
import signal
import sys
import time
from pathlib import Path

import numpy as np
from probes import be_late

import taskgraph as tg
from taskgraph.core.engine.worker import copying
from taskgraph.core.engine.worker.copying import Copying
from taskgraph.core.engine.worker.job_warnings import JobWarnings
from taskgraph.core.engine.worker.results import ResultExchange

RANK = int(os.environ["OMPI_COMM_WORLD_RANK"])
EPOCHS = 8


def kill_before(cls, method, nth):
    """Before a call of a method, kill rank 2, and give the other ranks the time to leave the generation."""
    inner, calls = getattr(cls, method), itertools.count(1)

    def outer(*arguments):
        if next(calls) == nth:
            time.sleep(0.2)
            os.kill(int(Path("pid.2").read_text()), signal.SIGKILL)
            time.sleep(0.5)
        return inner(*arguments)

    setattr(cls, method, outer)


class Counter(tg.Task):
    def __init__(self, length):
        self.length = length

    def init(self, framework):
        self.x = framework.protect("x", np.arange(self.length) + framework.task_id)

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.count)

    def count(self, ins, outs):
        self.x += 1

    def exit(self):
        self.x *= -1  # a restore undoes this
        return self.x


class Warner(Counter):
    def set_epoch(self, ctx, epoch):
        super().set_epoch(ctx, epoch)
        if epoch == 3 and ctx.task_id in (0, 1):  # only rank 1 adds the booleans, which is the cause of the warning
            flags = ctx.reduce("flags", root=1, among=[0, 1])
            ctx.compose(lambda ins, outs: outs[0].put(np.True_), outs=flags)
            if ctx.task_id == 1:
                ctx.compose(lambda ins, outs: ins[0].get(), ins=flags)


def run(lengths, task=Counter, **options):
    Path(f"pid.{RANK}").write_text(str(os.getpid()))
    job = tg.Job("late", num_tasks=len(lengths), epochs=EPOCHS, backups=1, protect_every=1, **options)
    job.set_task_builder(lambda task_id: task(lengths[task_id]))
    status = job.start()
    if job.is_main:
        plain = [-(np.arange(length) + task_id + EPOCHS) for task_id, length in enumerate(lengths)]
        print("right" if all(map(np.array_equal, job.results, plain)) else "wrong")
    sys.exit(status)


def announced_copy():
    """A backup reads the announcement of a long copy, and adopts the next generation before it has the blocks."""
    if RANK == 0:
        kill_before(Copying, "_send_blocks", 3)
    if RANK == 1:
        be_late(0.7, 0.2, most_messages=5)
    run([17 << 17, 1, 1])


def unfinished_copy():
    """A backup reads the announcement of a long copy within its generation, which ends before the blocks are sent."""
    if RANK == 0:
        kill_before(copying, "in_messages", 3)
    run([17 << 17, 1, 1])


def garbled_stream():
    """A backup receives the rest of a bundle of copies from a sender that has stopped caring for its content."""
    if RANK == 0:
        kill_before(Copying, "empty_outbox", 2)
    if RANK == 1:
        be_late(1.0, 0.5)
    run([1234] * 300)  # with copies of 8 KiB, each repeated piece would happen to hold whole copies


def overwritten_result():
    """The main rank receives a result from memory that its sender has restored meanwhile."""
    if RANK == 1:
        kill_before(ResultExchange, "_send", 1)
    if RANK == 0:
        be_late(1.0, 0.5)
    run([1, 100_000, 1], results="main")


def dropped_warning():
    """A warning reaches the root after its generation has ended."""
    if RANK == 1:
        kill_before(JobWarnings, "warn", 1)
    run([1, 1, 1], task=Warner)


globals()[sys.argv[1]]()
