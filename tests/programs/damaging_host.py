"""A host damages each copy that it receives of one boundary, in the first launch of the job.

Run it on two ranks, each a host of its own. The argument says what is damaged: the ``copy`` of a large state, a
``piece`` of shared state, or the copy of a ``loop``. With each refusal, the backup prints how many MiB its slots have.
"""

import itertools
import os
import sys
from pathlib import Path

import numpy as np

import taskgraph as tg
from taskgraph.core.engine.host_snapshots import HostSnapshots
from taskgraph.core.protocol import pacing

KIND, EPOCHS, LENGTH, DAMAGED = sys.argv[1], 30, 17 << 17, 4
MARK, POSITIONS = Path(f"launched.{os.environ['OMPI_COMM_WORLD_RANK']}"), tg.scratch(itertools.count())
IS_FIRST_LAUNCH = not MARK.exists()
MARK.touch()


def damage(snapshots, boundary, memory):
    if IS_FIRST_LAUNCH and boundary == DAMAGED and len(memory) > LENGTH:
        memory[next(POSITIONS)] ^= 1
        print("MiB", sum(path.stat().st_blocks for path in snapshots._slots.path.glob("slots-*")) >> 11, flush=True)


def store(self, copy, inner=HostSnapshots.store):
    if KIND != "piece":
        damage(self, copy.snapshot.boundary, max(copy.blocks, key=len, default=b""))
    return inner(self, copy)


def add_pieces(self, boundary, pieces, inner=HostSnapshots.add_pieces):
    damage(self, boundary, *pieces.values())
    return inner(self, boundary, pieces)


HostSnapshots.store, HostSnapshots.add_pieces, pacing.WORK_PER_COST = store, add_pieces, 0


def first_state(task):
    return np.arange(LENGTH if task == 0 else 1)


def check(x):
    print("right" if np.array_equal(x, first_state(0) + EPOCHS) else "wrong")


class Counter(tg.Task):
    def init(self, framework):
        self.x = framework.protect("x", first_state(framework.task_id), shared=KIND == "piece")

    def set_epoch(self, ctx, epoch):
        if ctx.task_id == 0:
            print("epoch", epoch, flush=True)
        ctx.compose(self.count)

    def count(self, ins, outs):
        self.x += 1

    def exit(self):
        return self.x


def loop(comm):
    x = first_state(comm.rank)
    for step in comm.steps(EPOCHS):
        if comm.rank == 0:
            print("epoch", step, flush=True)
        x += 1
        try:
            comm.allreduce(int(np.sort(x)[0]))
        except Exception:
            print("swallowed")
    return x


if KIND == "loop":
    if (result := tg.run(loop, tasks=2, backups=1)) is not None:
        check(result)
else:
    job = tg.Job("damaged", num_tasks=2, epochs=EPOCHS, backups=1, protect_every=1)
    job.set_task_builder(lambda task_id: Counter())
    status = job.start()
    if status == 0 and job.is_main:
        check(job.results[0])
    sys.exit(status)
