"""One side of `phases.py`: ``mpirun -n 2 python phases_step.py [TASKS LOOKAHEAD PROTECTS MIB]``. Else plain mpi4py."""

import json
import os
import sys
from time import perf_counter_ns as now

import numpy as np

if sys.argv[1:]:
    import taskgraph as tg
from mpi4py import MPI

WARM_UP, STEPS, WIDTH = 1000, int(os.environ.get("STEPS", 10000)), 128
PHASES = ["set_epoch", "halo", "work", "all-reduces", "end of the epoch"]
SET_EPOCH, HALO, WORK, ALLREDUCE, END = range(len(PHASES))

comm, edge = MPI.COMM_WORLD, np.ones(64)
phases, times = [], []
"""Each phase that has ended, and when."""


def ended(phase):
    phases.append(phase)
    times.append(now())


def work(field, after):
    ended(after)
    field[1:] -= 0 * field[:-1]
    ended(WORK)


def by_hand():
    other, field, above, below = 1 - comm.rank, np.ones((WIDTH, WIDTH)), np.empty(64), np.empty(64)
    for _ in range(WARM_UP + STEPS + 1):
        ended(END)
        ended(SET_EPOCH)
        receives = [comm.Irecv(above, other, 0), comm.Irecv(below, other, 1)]
        MPI.Request.Waitall([*receives, comm.Isend(edge, other, 0), comm.Isend(edge, other, 1)])
        work(field, HALO)
        comm.Allreduce(edge[:2], above[:2])
        work(field, ALLREDUCE)
        comm.Allreduce(edge[:1], above[:1])
        work(field, ALLREDUCE)


def as_graph(tasks, lookahead, protects, constants_mib):
    class Rows(tg.Task):
        def init(self, framework):
            task, count = framework.task_id, framework.num_tasks
            self.above, self.below, self.is_first = (task - 1) % count, (task + 1) % count, task % tasks == 0
            self.state, self.constants = np.zeros(50000 // tasks), np.ones((constants_mib << 17) // tasks)
            if protects:
                self.state = framework.protect("state", self.state)
            self.field = tg.scratch(np.ones((WIDTH // tasks, WIDTH)))

        def set_epoch(self, ctx, epoch):
            if self.is_first:
                ended(END)
            if not epoch:
                self.state += 1  # so that each snapshot has it, also without `protect`
            first, second = ctx.allreduce("first"), ctx.allreduce("second")
            ctx.compose(self.put_edges, outs=[ctx.outbound(self.below, 0), ctx.outbound(self.above, 1)])
            ctx.compose(self.multiply, ins=[ctx.inbound(self.above, 0), ctx.inbound(self.below, 1)], outs=first)
            ctx.compose(self.advance, ins=first, outs=second)
            ctx.compose(self.turn, ins=second)

        def put_edges(self, ins, outs):
            if self.is_first:
                ended(SET_EPOCH)
            outs[0].put(edge)
            outs[1].put(edge)

        def multiply(self, ins, outs):
            ins[0].get(), ins[1].get()
            work(self.field, HALO)
            outs[0].put(edge[:2])

        def advance(self, ins, outs):
            ins[0].get()
            work(self.field, ALLREDUCE)
            outs[0].put(edge[:1])

        def turn(self, ins, outs):
            ins[0].get()
            work(self.field, ALLREDUCE)

    tg.scratch(phases), tg.scratch(times)
    job = tg.Job("phases", 2 * tasks, epochs=WARM_UP + STEPS + 1, backups=1, lookahead=lookahead, progress="off")
    job.set_task_builder(lambda task_id: Rows())
    if status := job.start():
        sys.exit(status)


def means_us():
    """Return the mean time of each phase in a step, and their sum."""
    first, last = np.flatnonzero(np.equal(phases, END))[[WARM_UP, WARM_UP + STEPS]]
    means = np.bincount(phases[first + 1 : last + 1], np.diff(times[first : last + 1])) / STEPS / 1e3
    return dict(zip(PHASES, means, strict=True)) | {"step": means.sum()}


if __name__ == "__main__":
    as_graph(*map(int, sys.argv[1:])) if sys.argv[1:] else by_hand()
    if comm.rank == 0:
        print(json.dumps(means_us()))
