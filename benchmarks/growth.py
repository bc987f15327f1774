"""Measure by how much the memory of a job grows over a million epochs: its ranks, keepers, etcd and shared memory.

    python benchmarks/growth.py

There are two ranks on two hosts (directories of one machine), each with a task that the other one backs up. Each epoch
sends 8 bytes both ways and takes a snapshot of 64 bytes.

The manual's figures are from `--epochs 800000`, over which shared memory stays constant.
"""

import argparse
import os
import sys
import time
from pathlib import Path

import numpy as np
from launch import as_ranks, report

import taskgraph as tg

RANKS = 2
KIB = 1024
KINDS = {"keeper": "keepers", "etcd": "etcd", "growth.py": "ranks"}
"""What a process is, by a part of its command."""


def sizes(name):
    """Return the resident memory of each process of the job, and the size of its files in shared memory, in KiB."""
    found = {}
    for process in Path("/proc").glob("[0-9]*"):
        try:
            command = (process / "cmdline").read_bytes().decode(errors="replace")
            status = (process / "status").read_text()
        except OSError:  # it has ended
            continue
        kind = next((kind for part, kind in KINDS.items() if part in command), None)
        if kind is None or "mpirun" in command or "VmRSS" not in status:
            continue
        resident = int(status.split("VmRSS:")[1].split()[0])
        found[kind] = found.get(kind, 0) + resident
    files = [file for file in Path("/dev/shm").glob(f"taskgraph-*/{name}-*/**/*") if file.is_file()]
    found["shared memory"] = sum(file.stat().st_blocks for file in files) * 512 // KIB
    found["files"] = len(files)
    return found


class Node(tg.Task):
    """Exchanges a value with the other task. Task 0 measures the memory ten times."""

    def __init__(self, name, epochs, rows):
        self.name, self.epochs, self.rows = name, epochs, tg.scratch(rows)

    def init(self, framework):
        self.id = framework.task_id
        self.state = framework.protect("state", np.ones(8))

    def set_epoch(self, ctx, epoch):
        if self.id == 0 and epoch and epoch % (self.epochs // 10) == 0:
            self.rows.append((epoch, time.perf_counter(), sizes(self.name)))
            print(f"{epoch:9} {self.rows[-1][2]}", flush=True)
        ctx.compose(self.send, (), ctx.outbound(1 - self.id, "x"))
        ctx.compose(self.receive, ctx.inbound(1 - self.id, "x"))

    def send(self, ins, outs):
        outs[0].put(self.state[:1])

    def receive(self, ins, outs):
        self.state[0] = self.state[0] / 2 + ins[0].get()[0] / 4


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--epochs", type=int, default=1_000_000)
    options = parser.parse_args()
    as_ranks(RANKS)
    rows = []
    name = f"growth-{os.getppid()}"
    job = tg.Job(name, RANKS, epochs=options.epochs + 1, backups=1, ranks_per_host=1, progress="off")
    job.set_task_builder(lambda task_id: Node(name, options.epochs, rows))
    status = job.start()
    if status == 0 and rows:
        (_, _, first), (_, _, last) = rows[1], rows[-1]
        took_us = 1e6 * (rows[-1][1] - rows[0][1]) / (rows[-1][0] - rows[0][0])
        report({"epoch_us": round(took_us, 1), "grown_kib": {what: last[what] - first[what] for what in last}})
    return status


if __name__ == "__main__":
    sys.exit(main())
