"""The speed of a graph after a loss or with a slow host, beside the best that its ranks allow.

    python benchmarks/strength.py [ROW ...] [--epoch-s 0.12] [--event 30] [--verbose]

A ring of tasks with one backup runs under plain mpirun on simulated hosts. Its processors sleep, as if each rank had a
core of its own. In the epoch of the event a rank is killed, a host is lost, or the ranks of one host begin to take
twice as long. Only the jobs with a slow host have ``balance=True``.

A row gives the median time of the last 20 epochs over that of the 20 before the event, and the lowest ratio that any
placement on the remaining ranks could reach. It also gives how long after the event the last move was made. Each
result is compared with plain NumPy. A row takes about 30 s.
"""

import argparse
import json
import os
import re
import subprocess
import sys
import time
from typing import NamedTuple

import numpy as np
from launch import report

import taskgraph as tg
from taskgraph.testing import mpirun

AFTER_EPOCHS, SLOW_HOST = 70, 1


class Row(NamedTuple):
    """A job, its fault, and the best ratio. Without a fault, a host becomes slow."""

    hosts: int
    ranks_per_host: int
    tasks: int
    fault: str
    best: float


ROWS = {
    "rank": Row(4, 3, 12, "kill rank=5", 2),
    "rank-one-spare": Row(4, 3, 11, "kill rank=2", 1),
    "rank-many-tasks": Row(4, 3, 96, "kill rank=5", 9 / 8),
    "host-spare-on-each": Row(4, 3, 8, "kill-host host=1", 1),
    "host-spare-host": Row(5, 3, 12, "kill-host host=1", 1),
    "host-many-tasks": Row(4, 3, 96, "kill-host host=1", 11 / 8),
    "host-of-nine": Row(9, 2, 72, "kill-host host=1", 5 / 4),
    "slow-host-spares": Row(4, 3, 8, "", 1),
    "slow-host-many-tasks": Row(4, 3, 96, "", 10 / 8),
}


class Cell(tg.Task):
    """Mixes its array with that of its left neighbor, and notes when each epoch begins."""

    def __init__(self, epochs, work_s, slow_from):
        self.epochs, self.work_s, self.slow_from = epochs, work_s, slow_from

    def init(self, framework):
        self.u = framework.protect("u", np.full(1000, float(framework.task_id)))
        self.began = framework.protect("began", np.zeros(self.epochs))

    def set_epoch(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound((ctx.task_id + 1) % ctx.num_tasks, "u"))
        ctx.compose(self.work, ins=ctx.inbound((ctx.task_id - 1) % ctx.num_tasks, "u"))

    def send(self, ins, outs):
        self.began[self.ctx.epoch] = time.monotonic()
        outs[0].put(self.u)

    def work(self, ins, outs):
        host = int(os.environ["OMPI_COMM_WORLD_RANK"]) // int(os.environ["TASKGRAPH_RANKS_PER_HOST"])
        time.sleep(self.work_s * (2 if host == SLOW_HOST and self.ctx.epoch >= self.slow_from else 1))
        self.u[:] = 0.9 * self.u + 0.1 * ins[0].get()

    def exit(self):
        return self.u[0], self.began


def program(row, options):
    epochs = options.event + AFTER_EPOCHS
    work_s = options.epoch_s / max(1, round(row.tasks / (row.hosts * row.ranks_per_host)))
    job = tg.Job("ring", num_tasks=row.tasks, epochs=epochs, backups=1, balance=None if row.fault else True)
    job.set_task_builder(lambda task_id: Cell(epochs, work_s, options.event if not row.fault else epochs))
    status = job.start()
    if job.is_main:
        u = np.arange(row.tasks, dtype=float)
        for _ in range(epochs):
            u = 0.9 * u + 0.1 * np.roll(u, 1)
        assert [value for value, _ in job.results] == list(u)
        print(json.dumps(job.results[0][1].tolist()))
    sys.exit(status)


def measure(name, options):
    row, event = ROWS[name], options.event
    env = os.environ | {"TASKGRAPH_RANKS_PER_HOST": str(row.ranks_per_host), "OMPI_MCA_mpi_yield_when_idle": "1"}
    env |= {"TASKGRAPH_FAULTS": f"{row.fault} epoch={event}"} if row.fault else {}
    words = [__file__, name, "--program", f"--epoch-s={options.epoch_s}", f"--event={event}"]
    command = mpirun.command(row.hosts * row.ranks_per_host, words)
    limit_s = 200 + 3 * options.epoch_s * (event + AFTER_EPOCHS)
    done = subprocess.run(command, env=env, capture_output=True, text=True, timeout=limit_s, stdin=subprocess.DEVNULL)
    if done.returncode or options.verbose:
        print(done.stderr, end="")
    done.check_returncode()

    began = np.array(json.loads(done.stdout))
    ratio = np.median(np.diff(began[-21:])) / np.median(np.diff(began[event - 21 : event]))
    moves = [int(epoch) for epoch in re.findall(r"tasks move at epoch (\d+)", done.stderr)]
    line = f"{name:>20}: an epoch takes {ratio:.2f} times as long, and the best is {row.best:.2f}"
    if moves:
        after_s = began[moves[-1]] - began[event - 1] - options.epoch_s
        line += f"; move {len(moves)} came after {moves[-1] - event} epochs and {after_s:.1f} s"
    print(line, flush=True)
    return round(ratio / row.best, 2)


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("rows", nargs="*", metavar="ROW", help=f"some of {', '.join(ROWS)}")
    parser.add_argument("--epoch-s", type=float, default=0.12, help="the time of an epoch before the event")
    parser.add_argument("--event", type=int, default=30, help="the epoch of the event, at least 22")
    parser.add_argument("--verbose", action="store_true", help="show the messages of the jobs")
    parser.add_argument("--program", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.rows) - ROWS.keys():
        parser.error(f"there is no row {min(unknown)!r}: choose from {', '.join(ROWS)}")
    if options.program:
        program(ROWS[options.rows[0]], options)
    over_best = {name: measure(name, options) for name in options.rows or ROWS}
    report({"worst_over_best": max(over_best.values()), "over_best": over_best})


if __name__ == "__main__":
    main()
