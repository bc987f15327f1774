"""Cool a rod with implicit time steps, each of which solves a linear system by conjugate gradients.

The number of iterations is not known in advance, so an epoch is one iteration of the solver, and the time step is part
of the tasks' state. Each task has a segment of the rod, whose ends are held at zero.

    mpirun -n 4 python examples/implicit.py
"""

import sys
from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

import taskgraph as tg

Vector = NDArray[np.float64]
Ins = Sequence[tg.InboundChannel]
Outs = Sequence[tg.OutboundChannel]

TASKS, POINTS, STEPS, MAX_ITERATIONS, TOLERANCE = 4, 200, 10, 500, 1e-10
FOURIER = 5.0
"""The diffusivity times dt / dx**2. An explicit step would be unstable above 0.5."""


class Segment(tg.Task):
    def init(self, framework: tg.Framework) -> None:
        task = framework.task_id
        x = np.array_split(np.linspace(0, 1, POINTS), TASKS)[task]
        self.u = np.where((x > 0.2) & (x < 0.4), 100.0, 0.0)
        self.residual = np.zeros_like(x)
        self.direction = np.zeros_like(x)
        # The variables of both loops follow from all-reduces, so all tasks have the same values.
        self.step, self.iteration, self.squared_residual = 0, 0, 0.0
        # For each neighbor, the index of the end that touches it.
        self.ends = {other: end for other, end in [(task - 1, 0), (task + 1, -1)] if 0 <= other < TASKS}

    def set_epoch(self, ctx: tg.Context, epoch: int) -> None:
        neighbors = list(self.ends)
        products, residual = ctx.allreduce("products"), ctx.allreduce("residual")
        if self.iteration == 0:
            ctx.compose(self.begin_step)
        ctx.compose(self.send_ends, outs=ctx.outbound(neighbors, "end"))
        ctx.compose(self.multiply, ins=ctx.inbound(neighbors, "end"), outs=products)
        ctx.compose(self.descend, ins=products, outs=residual)
        ctx.compose(self.end_iteration, ins=residual)

    def begin_step(self, ins: Ins, outs: Outs) -> None:
        """Start the solver from zero, with the old temperatures as the right-hand side."""
        self.residual[:] = self.direction[:] = self.u
        self.u[:] = 0

    def send_ends(self, ins: Ins, outs: Outs) -> None:
        for channel, end in zip(outs, self.ends.values(), strict=True):
            channel.put(self.direction[end])

    def multiply(self, ins: Ins, outs: Outs) -> None:
        """Apply the matrix to the direction."""
        padded = np.pad(self.direction, 1)
        for channel, end in zip(ins, self.ends.values(), strict=True):
            padded[end] = channel.get()
        self.product = self.direction - FOURIER * np.diff(padded, 2)
        outs[0].put(np.array([self.residual @ self.residual, self.direction @ self.product]))

    def descend(self, ins: Ins, outs: Outs) -> None:
        self.squared_residual, curvature = ins[0].get()
        length = self.squared_residual / curvature
        self.u += length * self.direction
        self.residual -= length * self.product
        outs[0].put(self.residual @ self.residual)

    def end_iteration(self, ins: Ins, outs: Outs) -> None:
        squared_residual = ins[0].get()
        self.iteration += 1
        if squared_residual < TOLERANCE**2:
            self.end_step()
        elif self.iteration == MAX_ITERATIONS:
            raise ArithmeticError(f"the solver has not converged in step {self.step}")
        else:
            self.direction[:] = self.residual + squared_residual / self.squared_residual * self.direction

    def end_step(self) -> None:
        if self.ctx.task_id == 0:
            self.ctx.on_commit(print, f"step {self.step}: {self.iteration} iterations")
        self.step, self.iteration = self.step + 1, 0
        if self.step == STEPS:
            self.ctx.shutdown(0)

    def exit(self) -> Vector:
        return self.u


if __name__ == "__main__":
    job = tg.Job("implicit", num_tasks=TASKS)
    job.set_task_builder(lambda task_id: Segment())
    status = job.start()
    if job.is_main:
        rod = np.concatenate(job.results)
        np.save("rod.npy", rod)
        print(f"highest temperature: {rod.max():.6f}")
    sys.exit(status)
