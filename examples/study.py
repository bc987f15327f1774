"""Find out how hard a fish stock can be harvested outside a marine reserve.

The fish diffuse and grow logistically on a periodic grid, of which each task has a strip of rows. A first job lets the
stock settle without fishing. One further job for each harvest rate starts from that state. The study writes frames of
each job and a summary into ``results/``. If it is interrupted, the same command continues it.

    mpirun -n 4 python examples/study.py
    cd examples && sbatch study.sh
"""

import argparse
import sys
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import numpy as np
from numpy.typing import NDArray

import taskgraph as tg

Field = NDArray[np.float64]
Ins = Sequence[tg.InboundChannel]
Outs = Sequence[tg.OutboundChannel]

TASKS, DT, DIFFUSION, FRAME_EVERY = 6, 0.05, 2.0, 100
RESULTS = Path("results")


@dataclass(frozen=True)
class Case:
    """Everything that distinguishes one job of the study from another."""

    name: str
    start: Field
    harvest: float


def save_frame(path: Path, stock: Field) -> None:
    """Write one frame. A repeated call writes the same file again, which does no harm."""
    path.parent.mkdir(parents=True, exist_ok=True)
    np.save(path, stock)


def is_fished(columns: int) -> NDArray[np.bool_]:
    """Return which columns lie outside the reserve."""
    return np.arange(columns) >= columns // 4


class Strip(tg.Task):
    def __init__(self, case: Case) -> None:
        self.case = case

    def init(self, framework: tg.Framework) -> None:
        size = len(self.case.start)
        rows = np.array_split(np.arange(size), framework.num_tasks)[framework.task_id]
        self.capacity = 1 + 0.5 * np.sin(2 * np.pi * rows / size)[:, None]
        self.harvest = self.case.harvest * is_fished(size)
        self.stock = self.case.start[rows]

    def set_epoch(self, ctx: tg.Context, epoch: int) -> None:
        sides = ctx.neighbors("left") + ctx.neighbors("right")
        ctx.compose(self.send_edges, outs=ctx.outbound(sides, "edge"))
        ctx.compose(self.advance, ins=ctx.inbound(sides, "edge"))
        if (epoch + 1) % FRAME_EVERY == 0:
            frame = ctx.gather("frame")
            ctx.compose(self.send_strip, outs=frame)
            if ctx.task_id == 0:
                ctx.compose(self.write_frame, ins=frame)

    def send_edges(self, ins: Ins, outs: Outs) -> None:
        outs[0].put(self.stock[0])
        outs[1].put(self.stock[-1])

    def advance(self, ins: Ins, outs: Outs) -> None:
        u = self.stock
        padded = np.vstack([ins[0].get(), u, ins[1].get()])
        laplacian = padded[:-2] + padded[2:] + np.roll(u, 1, axis=1) + np.roll(u, -1, axis=1) - 4 * u
        u += DT * (DIFFUSION * laplacian + u * (1 - u / self.capacity) - self.harvest * u)

    def send_strip(self, ins: Ins, outs: Outs) -> None:
        outs[0].put(self.stock)

    def write_frame(self, ins: Ins, outs: Outs) -> None:
        path = RESULTS / self.case.name / f"{self.ctx.epoch + 1:06}.npy"
        self.ctx.on_commit(save_frame, path, np.vstack(ins[0].get()))

    def exit(self) -> Field:
        return self.stock


def simulate(case: Case, steps: int) -> tg.Job:
    """Run one job to its end. Exit the program if it is stopped or fails, since it then has no results."""
    job = tg.Job(case.name, num_tasks=TASKS, epochs=steps, checkpoint="saved", inputs=case, code_version=1)
    job.set_task_builder(lambda task_id: Strip(case))
    job.add_topology(tg.topology.Ring())
    if status := job.start():
        sys.exit(status)
    return job


def main() -> None:
    parser = argparse.ArgumentParser(description="Sweep the harvest rate of a fish stock.")
    parser.add_argument("--size", type=int, default=48, help="grid points along each side")
    parser.add_argument("--spin-up", type=int, default=200, help="time steps without fishing")
    parser.add_argument("--steps", type=int, default=400, help="time steps for each rate")
    parser.add_argument("--rates", type=float, nargs="+", default=[0.2, 0.5, 0.8], help="harvest rates")
    args = parser.parse_args()

    sparse = np.random.default_rng(0).uniform(0, 0.2, (args.size, args.size))
    job = simulate(Case("spin-up", sparse, harvest=0.0), args.spin_up)
    settled = np.vstack(job.results)

    summary = "rate,stock,catch\n"
    for rate in args.rates:
        job = simulate(Case(f"harvest-{rate}", settled, rate), args.steps)
        stock = np.vstack(job.results)
        summary += f"{rate},{stock.mean():.6f},{np.mean(rate * is_fished(args.size) * stock):.6f}\n"

    if job.is_main:
        RESULTS.mkdir(exist_ok=True)
        (RESULTS / "summary.csv").write_text(summary, encoding="utf-8")
        print(summary, end="")


if __name__ == "__main__":
    main()
