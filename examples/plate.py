"""Solve the heat equation on a plate until it is steady. Each task has a strip, and waits only for its two neighbors.

The test for the end needs all tasks. Its all-reduce has a delay, so that it does not make each step a barrier.

    mpirun -n 4 python examples/plate.py
"""

import sys
import zlib

import numpy as np

import taskgraph as tg

TASKS, ROWS, COLUMNS, RATE, TOLERANCE, DELAY = 6, 48, 40, 0.2, 0.01, 16


def plate():
    """Return the temperatures at the start. The border keeps its values: one side is hot."""
    u = np.zeros((ROWS + 2, COLUMNS + 2))
    u[:, 0] = 100
    return u


def step(u):
    """Advance the inner points by one step. Return the largest change."""
    change = RATE * (u[:-2, 1:-1] + u[2:, 1:-1] + u[1:-1, :-2] + u[1:-1, 2:] - 4 * u[1:-1, 1:-1])
    u[1:-1, 1:-1] += change
    return np.abs(change).max()


class Strip(tg.Task):
    def init(self, framework):
        task, rows = framework.task_id, ROWS // TASKS
        self.u = plate()[task * rows : (task + 1) * rows + 2].copy()
        sides = {task - 1: (1, 0), task + 1: (-2, -1)}  # by neighbor: the row that it gets, and the one that it gives
        self.sides = {other: rows for other, rows in sides.items() if 0 <= other < TASKS}

    def set_epoch(self, ctx, epoch):
        change = ctx.allreduce("change", "max", delay=DELAY)
        ctx.compose(self.send, outs=ctx.outbound(self.sides, "edge"))
        ctx.compose(self.diffuse, ins=ctx.inbound(self.sides, "edge"), outs=change)
        ctx.compose(self.judge, ins=change)

    def send(self, ins, outs):
        for out, (edge, _) in zip(outs, self.sides.values(), strict=True):
            out.put(self.u[edge])

    def diffuse(self, ins, outs):
        for channel, (_, halo) in zip(ins, self.sides.values(), strict=True):
            self.u[halo] = channel.get()
        outs[0].put(step(self.u))

    def judge(self, ins, outs):
        if (change := ins[0].get()) is not None and change < TOLERANCE:
            self.ctx.shutdown()  # all tasks do so in the same epoch, so none has run past it

    def exit(self):
        return self.u[1:-1]


job = tg.Job("plate", TASKS, lookahead=32)
job.set_task_builder(lambda task_id: Strip())
status = job.start()
if job.is_main:
    u, expected = np.vstack(job.results), plate()
    changes = [step(expected)]
    while len(changes) <= DELAY or changes[-1 - DELAY] >= TOLERANCE:
        changes.append(step(expected))
    np.testing.assert_array_equal(u, expected[1:-1])
    print(f"plate: steady after {len(changes)} steps, with the bits of a plain loop; checksum {zlib.crc32(u.data):08x}")
sys.exit(status)
