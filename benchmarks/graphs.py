"""Measure graph programs on two ranks, each against the same work written by hand in mpi4py, in the same processes.

    python benchmarks/graphs.py [KEY ...]

Keys choose the rows that begin so. Each row alternates three times between mpi4py and a job with default options. A
time is the mean over all steps but the first quarter, so that it includes the snapshots; the ratio is the median of
the three. The rows whose work is sleep run in a second launch, over TCP on the loopback, as between hosts.

Where the time goes:

- Small messages: the Python calls that compose and run each processor, and the commit. With a lookahead, one commit
  covers many epochs, and snapshots are less frequent.
- Many tasks: the interpreter and NumPy. Each task calls `set_epoch` and two processors, which the handwritten loop
  avoids. The compiled engine takes under a fifth of the time.
- An all-reduce of two tasks: one copy between processes, one addition, and the commit. Splitting the addition would
  need a second copy, which does not pay on one host. The baseline is `Allreduce`'s best case, and varies twofold.
- With 16 tasks both sides are memory-bound. The fixed tree needs three arrays for partial sums, and the loop one.
- The weights are sent to the other rank once. The remaining time goes into composing 32 tasks.
- The table: the copy in `put`, and the wait for the commit.
"""

import json
import os
import statistics
import subprocess
import sys
import tempfile
import time
from typing import NamedTuple

import graph_programs as programs
from launch import report

import taskgraph as tg
from taskgraph.testing import mpirun

ROUNDS = 3
TWO_HOSTS = {"backups": 1, "ranks_per_host": 1}
AHEAD = {"lookahead": 64}
TCP = {"OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}


class Row(NamedTuple):
    key: str
    what: str
    program: programs.Program
    steps: int
    options: dict | None = None


def rows_in_memory(comm):
    ring, allreduce, server = programs.Ring, programs.Allreduce, programs.Server
    yield Row("epoch", "64 bytes between two tasks", ring(comm, 1), 50_000)
    yield Row("epoch_on_commit", "... and a call of on_commit", ring(comm, 1, calls=True), 50_000)
    yield Row("epoch_log", "... and a call of ctx.log", ring(comm, 1, logs=True), 50_000)
    with tempfile.TemporaryDirectory() as directory:
        to_file = {"log": comm.bcast(directory)}
        yield Row("epoch_log_file", "... and a log file", ring(comm, 1, logs=True), 50_000, to_file)
    yield Row("epoch_backup", "... with a backup", ring(comm, 1), 30_000, TWO_HOSTS)
    yield Row("epoch_ahead", "... with a lookahead", ring(comm, 1), 50_000, AHEAD)
    yield Row("epoch_ahead_backup", "... with a lookahead and a backup", ring(comm, 1), 50_000, AHEAD | TWO_HOSTS)
    yield Row("epoch_lists", "... with channels named by lists", ring(comm, 1, lists=True), 50_000)
    yield Row("epoch_rng", "... with ctx.rng", ring(comm, 1, draws=True), 50_000)
    yield Row("tasks", "64 bytes between 256 tasks on each rank", ring(comm, 256), 1500)
    yield Row("tasks_backup", "... with a backup", ring(comm, 256), 1500, TWO_HOSTS)
    yield Row("allreduce_2", "all-reduce of 4 MiB, 2 tasks", allreduce(comm, 2, copy=False), 300)
    yield Row("allreduce_2_copies", "... with copies", allreduce(comm, 2, copy=True), 300)
    yield Row("allreduce_16", "all-reduce of 4 MiB, 16 tasks", allreduce(comm, 16, copy=False), 100)
    yield Row("allreduce_16_copies", "... with copies", allreduce(comm, 16, copy=True), 60)
    yield Row("broadcast", "1 MiB of weights to 32 tasks", programs.Broadcast(comm, 32), 2000)
    yield Row("sparse", "256 rows of a table of 64 MiB change", server(comm), 15_000)
    yield Row("sparse_backup", "... with a backup", server(comm), 15_000, TWO_HOSTS)


def rows_over_tcp(comm):
    pipeline = programs.Pipeline
    yield Row("pipeline_8", "a pipeline of 8 stages, 16 micro-batches", pipeline(comm, 8, 16, 0.004, 8), 5)
    yield Row("pipeline_2", "2 stages, 4 micro-batches of 1 MiB", pipeline(comm, 2, 4, 0.05, 1 << 20), 5)
    uneven = programs.Uneven(comm)
    yield Row("uneven_balanced", "16 uneven tasks, with balance=True", uneven, 80, {"balance": True})
    yield Row("uneven_weighted", "... with weights", uneven, 12, {"weights": uneven.WORK_S})


def mean_s(marks):
    first = len(marks) // 4
    return (marks[-1] - marks[first]) / (len(marks) - 1 - first)


def by_hand(comm, row):
    marks = []
    comm.Barrier()
    for step in range(row.steps):
        marks.append(time.perf_counter())
        row.program.by_hand(step)
    return mean_s(marks)


def as_graph(row):
    job = tg.Job("bench", row.program.tasks, epochs=row.steps, progress="off", waiting="spin", **(row.options or {}))
    job.set_task_builder(row.program.build)
    if job.start():
        sys.exit(1)
    return mean_s(job.results[0])


def measure(rows):
    from mpi4py import MPI

    comm, figures = MPI.COMM_WORLD, {}
    for row in rows(comm):
        if not row.key.startswith(tuple(sys.argv[1:]) or ""):
            continue
        pairs = [(by_hand(comm, row), as_graph(row)) for _ in range(ROUNDS)]
        hand_s, ours_s = sorted(pairs, key=lambda pair: pair[1] / pair[0])[ROUNDS // 2]
        ratios = [ours / hand for hand, ours in pairs]
        figures[row.key] = round(statistics.median(ratios), 2)
        if comm.rank == 0:
            times = f"{1e6 * ours_s:10.1f} us, mpi4py {1e6 * hand_s:9.1f} us"
            print(f"{row.what:<44}{times}, {figures[row.key]:.2f} ({min(ratios):.2f} to {max(ratios):.2f})", flush=True)
    if comm.rank == 0:
        report(figures)


def main():
    figures = {}
    for network in ({}, TCP):
        environ = os.environ | network | {"OMP_NUM_THREADS": "1", "OMPI_MCA_mpi_yield_when_idle": "0"}
        command = ["timeout", "1800", *mpirun.command(2, sys.argv)]
        with subprocess.Popen(command, env=environ, stdout=subprocess.PIPE, text=True) as ranks:
            for line in ranks.stdout:
                if line.startswith("{"):
                    figures |= json.loads(line)
                else:
                    print(line, end="", flush=True)
        if ranks.returncode:
            sys.exit(ranks.returncode)
    report(figures)


if __name__ == "__main__":
    if "OMPI_COMM_WORLD_RANK" in os.environ:
        measure(rows_over_tcp if TCP.items() <= os.environ.items() else rows_in_memory)
    else:
        main()
