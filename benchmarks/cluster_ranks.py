"""The ranks of benchmarks/cluster.py: patterns of messages as a graph, and by hand in mpi4py.

The argument is a `Run` as JSON. Each rank leaves its readings at the start of each epoch in the file RANK.json.
"""

from __future__ import annotations

import ctypes
import json
import os
import sys
import time
from pathlib import Path
from typing import NamedTuple

import numpy as np
from traffic import Traffic

import taskgraph as tg

STALENESS = 8


class Run(NamedTuple):
    """What the ranks do. `patterns` has a name and a size for each epoch."""

    patterns: list
    tasks: int
    by_hand: bool = False
    counts_bytes: bool = False
    delay_s: float = 0.0
    work_s: float = 0.0
    late: tuple = (0.0, 1)  # the share of the steps that take longer, and by what factor
    state_bytes: int = 64
    options: dict | None = None


class Readings:
    def __init__(self, run):
        self._run, self.by_epoch = run, {}
        self._traffic = Traffic() if run.counts_bytes else None
        share, factor = run.late
        is_late = np.random.default_rng(1).random((len(run.patterns), run.tasks)) < share
        self.work_s = run.work_s * np.where(is_late, factor, 1)

    def note(self, epoch):
        self.by_epoch[epoch] = time.monotonic() if self._traffic is None else sum(self._traffic.sent())
        if self._run.delay_s:  # neither the start nor the end of the job goes through the wire
            is_on = 0 < epoch < len(self._run.patterns) - 1
            ctypes.c_double.in_dll(ctypes.CDLL(None), "delay_s").value = self._run.delay_s if is_on else 0.0


class Node(tg.Task):
    def __init__(self, run, readings):
        self.run, self.readings = run, readings

    def init(self, framework):
        self.state = framework.protect("state", np.zeros(self.run.state_bytes // 8))

    def set_epoch(self, ctx, epoch):
        self.readings.note(epoch)  # the tasks of a rank all compose before any of them sends
        name, size = self.run.patterns[epoch]
        own, tasks = ctx.task_id, ctx.num_tasks
        if name == "halo":
            outs = [ctx.outbound((own + step) % tasks, step) for step in (-1, 1)]
            ins = [ctx.inbound((own - step) % tasks, step) for step in (-1, 1)]
        elif name == "burst":
            outs = [ctx.outbound((own + 1) % tasks, tag) for tag in range(size // 8)]
            ins = [ctx.inbound((own - 1) % tasks, tag) for tag in range(size // 8)]
        elif name == "stale":
            ins = outs = [ctx.allreduce(name, delay=STALENESS)]
        else:
            ins = [getattr(ctx, name)(name)]
            outs = ins if own in ins[0].id.sources else []
        self.size = 8 if name == "burst" else size
        ctx.compose(self.give, outs=outs)
        ctx.compose(self.take, ins=ins)

    def give(self, ins, outs):
        if self.run.work_s:
            time.sleep(self.readings.work_s[self.ctx.epoch, self.ctx.task_id])
        for channel in outs:
            channel.put(np.ones(self.size // 8))

    def take(self, ins, outs):
        self.state[::512] += 1  # every page


def by_hand(run, readings):
    from mpi4py import MPI

    comm, own, ranks = MPI.COMM_WORLD, MPI.COMM_WORLD.rank, MPI.COMM_WORLD.size

    def swap(size, *steps):
        requests = [comm.Irecv([bytearray(size), MPI.BYTE], source) for _, source in steps]
        requests += [comm.Isend([bytes(size), MPI.BYTE], receiver) for receiver, _ in steps]
        while MPI.Request.Testany(requests) != (MPI.UNDEFINED, True):
            pass

    flying = []
    comm.Barrier()
    for epoch, (name, size) in enumerate(run.patterns):
        readings.note(epoch)
        time.sleep(readings.work_s[epoch, own])
        values = np.ones(size // 8)
        if name == "halo":
            swap(size, ((own + 1) % ranks, (own - 1) % ranks), ((own - 1) % ranks, (own + 1) % ranks))
        elif name == "burst":  # by hand, one would send them as one array
            swap(size, ((own + 1) % ranks, (own - 1) % ranks))
        elif name == "allreduce" and run.delay_s:  # what Open MPI does for short values, in calls that are delayed
            for bit in range(ranks.bit_length() - 1):
                swap(size, (own ^ 1 << bit, own ^ 1 << bit))
        elif name == "stale":
            flying.append((values, comm.Iallreduce(MPI.IN_PLACE, values)))
            MPI.Request.Testall([request for _, request in flying])
            if epoch >= STALENESS:
                flying.pop(0)[1].Wait()
        elif name == "allreduce":
            comm.Allreduce(values, np.empty_like(values))
        elif name == "allgather":
            comm.Allgather(values, np.empty((ranks, len(values))))
        else:
            comm.Bcast(values)
    MPI.Request.Waitall([request for _, request in flying])


def main():
    run = Run(*json.loads(sys.argv[1]))
    readings = tg.scratch(Readings(run))
    if run.by_hand:
        by_hand(run, readings)
    else:
        job = tg.Job("cluster", run.tasks, epochs=len(run.patterns), progress="off", lease_s=60, **run.options or {})
        job.set_task_builder(lambda task_id: Node(run, readings))
        if status := job.start():
            return status
    found = [readings.by_epoch[epoch] for epoch in range(len(run.patterns))]
    Path(f"{os.environ['OMPI_COMM_WORLD_RANK']}.json").write_text(json.dumps(found))
    return 0


if __name__ == "__main__":
    sys.exit(main())
