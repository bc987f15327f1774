"""Measure failure detection: the time until all survivors know that a rank is lost.

    python benchmarks/detection.py

Each job loses one rank in the middle of an epoch, by SIGKILL, `os._exit(3)`, a segmentation fault or SIGSTOP. The time
runs from the loss until the last survivor knows of it. In one more job a rank holds the GIL for a long time in a C
function. The other ranks must not declare it dead.

The manual has the medians of 10 jobs of four ranks.
"""

import argparse
import ctypes
import logging
import os
import re
import signal
import statistics
import subprocess
import sys
import time

import numpy as np
from launch import report

import taskgraph as tg
from taskgraph.testing import mpirun

RANKS, VICTIM, AT, EPOCHS = 4, 2, 3000, 3020
HEARD = re.compile(r"lost at ([\d.]+)|rank=(\d+) phase=known .* heard at ([\d.]+)")


def hold_gil(seconds):
    """Call a C function that does not release the GIL."""
    ctypes.PyDLL(None).usleep(int(1e6 * seconds))


class Ring(tg.Task):
    """Passes a value around a ring. One rank is lost in epoch `AT`."""

    def __init__(self, how, seconds):
        self.how, self.seconds = how, seconds

    def init(self, framework):
        self.id, self.num_tasks = framework.task_id, framework.num_tasks
        self.state = framework.protect("state", np.zeros(8))

    def set_epoch(self, ctx, epoch):
        self.epoch = epoch
        after, before = (self.id + 1) % self.num_tasks, (self.id - 1) % self.num_tasks
        ctx.compose(self.give, outs=ctx.outbound(after, "x"))
        ctx.compose(self.take, ctx.inbound(before, "x"))

    def give(self, ins, outs):
        if self.epoch == AT and os.environ["OMPI_COMM_WORLD_RANK"] == str(VICTIM):
            self.lose()
        outs[0].put(self.state)

    def take(self, ins, outs):
        self.state[:] = (self.state + ins[0].get() + 1) % 1000

    def lose(self):
        print(f"lost at {time.time():.6f}", flush=True)
        match self.how:
            case "kill":
                os.kill(os.getpid(), signal.SIGKILL)
            case "exit":
                os._exit(3)
            case "segfault":
                ctypes.string_at(0)
            case "stop":
                os.kill(os.getpid(), signal.SIGSTOP)
            case "gil":
                hold_gil(self.seconds)


def run_job(how, seconds):
    """Run one rank of the job."""
    handler = logging.StreamHandler(sys.stdout)
    handler.setFormatter(logging.Formatter("%(message)s, heard at %(created).6f"))
    logging.getLogger("taskgraph.core.watch.timeline").addHandler(handler)
    logging.getLogger("taskgraph.core.watch.timeline").setLevel(logging.INFO)
    job = tg.Job("detection", RANKS, epochs=EPOCHS, progress="off")
    job.set_task_builder(lambda task_id: Ring(how, seconds))
    return job.start()


def launch(how, seconds):
    """Run one job. Return the milliseconds until each survivor knew of the loss."""
    command = mpirun.command(RANKS, [__file__, "--be", how, str(seconds)], ulfm=True)
    done = subprocess.run(command, capture_output=True, text=True, timeout=120 + seconds)
    # The launcher returns the status of the lost rank, so it does not show whether the job succeeded.
    if how != "gil" and "1 failure survived" not in done.stdout + done.stderr:
        sys.exit(f"{' '.join(command)}\nended with status {done.returncode}:\n{done.stdout}{done.stderr}")
    found = HEARD.findall(done.stdout)
    lost_at = next(float(lost) for lost, _, _ in found if lost)
    return [1e3 * (float(at) - lost_at) for _, rank, at in found if rank and int(rank) != VICTIM]


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--runs", type=int, default=10, help="jobs of each kind (%(default)s)")
    parser.add_argument("--gil", type=int, default=30, help="seconds to hold the GIL for (%(default)s)")
    parser.add_argument("--be", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.be:
        return run_job(options.be[0], int(options.be[1]))
    figures = {}
    for how in ("kill", "exit", "segfault", "stop"):
        last = []
        for _ in range(options.runs):
            known = launch(how, 0)
            if len(known) != RANKS - 1:
                sys.exit(f"{how}: only {len(known)} of {RANKS - 1} survivors know of the loss")
            last.append(max(known))
        figures[how] = {"p50": round(statistics.median(last), 2), "max": round(max(last), 2)}
        print(f"{how}: known to all after {figures[how]} ms in {len(last)} jobs", flush=True)
    declared = len(launch("gil", options.gil))
    print(f"{declared} ranks declared a rank dead that held the GIL for {options.gil} s", flush=True)
    report({"known_to_all_ms": figures, "declared_dead_with_the_gil": declared})
    return 1 if declared else 0


if __name__ == "__main__":
    sys.exit(main())
