"""The program that `large.py` measures: a state of which each step changes all. It prints lines "name number".

[EVENT=stop|same|dcp|copy] python benchmarks/large_program.py plain|steps|run numpy|torch|objects|slabs SIZE STEPS

SIZE is in MiB, or the number of objects. The slabs of all ranks have twice as much together.
With `same` and `dcp` all ranks have the same state.
"""

import os
import signal
import sys
import time
from pathlib import Path

import numpy as np

WAY, KIND, SIZE, STEPS, EVENT = sys.argv[1], sys.argv[2], int(sys.argv[3]), int(sys.argv[4]), os.environ.get("EVENT")
if KIND == "torch":
    import torch

    torch.set_num_threads(1)


class Arrays:
    def __init__(self, seed):
        self.fields = [np.full(max(SIZE << 17, 100) // 10, seed + at / 16) for at in range(10)]

    def step(self):
        for field in self.fields:
            field += 1.0


class Slabs(Arrays):
    def __init__(self, seed):
        self.fields = [np.full((SIZE << 18) // 80 * 8 // MPI.COMM_WORLD.size, at / 16) for at in range(10)]


class Objects:
    def __init__(self, seed):
        self.cells = [{"age": 0.5, "u": np.full(1024, seed + at / 16)} for at in range(SIZE)]

    def step(self):
        for cell in self.cells:
            cell["age"] += 1
            cell["u"] += 1.0


class Model:
    """Weights and the two moments of AdamW: 12 MiB for each layer."""

    def __init__(self, seed):
        torch.manual_seed(seed)
        width, layers = (1024, round(SIZE / 12)) if SIZE else (8, 1)
        self.model = torch.nn.ModuleList(torch.nn.Linear(width, width) for _ in range(layers))
        self.optimizer = torch.optim.AdamW(self.model.parameters())

    def step(self):
        batch = torch.randn(16, self.model[0].in_features)
        sum(layer(batch).square().mean() for layer in self.model).backward()
        self.optimizer.step()
        self.optimizer.zero_grad()


def say(name, number):
    os.write(1, f"{name} {number}\n".encode())


def options():
    if KIND != "slabs":
        return {}
    return {"other_ranks": {f"state.fields[{at}]": tg.split() for at in range(10)} | {"ended": "own", "step": "own"}}


def main(comm, steps):
    began = time.perf_counter()
    kinds = {"numpy": Arrays, "torch": Model, "objects": Objects, "slabs": Slabs}
    state = kinds[KIND](0 if EVENT in ("same", "dcp") else comm.rank)
    say("before", time.perf_counter() - began)
    comm.Barrier()
    began = ended = time.perf_counter()
    for step in (steps or comm.steps)(STEPS, **options()):
        now = time.perf_counter()
        say("first" if step == 0 else "pause", now - ended)
        say(f"began{step}", time.time())
        if EVENT == "stop" and step == STEPS * 3 // 4:
            os.kill(os.getpid(), signal.SIGUSR1)
        state.step()
        comm.Barrier()  # so that no pause is a wait for the other rank
        ended = time.perf_counter()
        say("step", ended - now)
        say(f"ended{step}", time.time())
    say("last", time.perf_counter() - ended)
    say("loop", time.perf_counter() - began)
    if EVENT == "dcp":
        save_with_torch(comm, {"model": state.model.state_dict(), "optimizer": state.optimizer.state_dict()})


def save_with_torch(comm, state):
    import torch.distributed as dist
    import torch.distributed.checkpoint as dcp

    dist.init_process_group("gloo", init_method=f"file://{Path.cwd()}/store", rank=comm.rank, world_size=comm.size)
    comm.Barrier()
    began = time.perf_counter()
    dcp.save(state, checkpoint_id="dcp")
    say("dcp", time.perf_counter() - began)
    if comm.rank == 0:
        torch.save(state, "saved.pt")
        say("torch.save", os.path.getsize("saved.pt"))
    dist.destroy_process_group()


def time_a_copy(comm):
    """All ranks copy their state at the same time, into memory that they have written before."""
    source, target = np.ones(SIZE << 17), np.ones(SIZE << 17)
    for _ in range(5):
        comm.Barrier()
        began = time.perf_counter()
        target[...] = source
        say("copy", time.perf_counter() - began)


def timed(function, name, clock=time.perf_counter):
    def call(*arguments, **keywords):
        began = clock()
        try:
            return function(*arguments, **keywords)
        finally:
            say(name, clock() - began)

    return call


if WAY != "plain":
    import taskgraph as tg
    from taskgraph.core.snapshots import pages
    from taskgraph.core.snapshots.snapshot_writer import SnapshotWriter
    from taskgraph.loops.steps import api

    SnapshotWriter.write = timed(SnapshotWriter.write, "snapshot")
    pages.provide = timed(pages.provide, "pages", time.thread_time)
    api._Process._start = timed(
        api._Process._start, "start"
    )  # the first call of tg.steps starts the job, whatever the state is
if WAY == "run":
    tg.run(main, (None,), tasks=2, name="large")
else:
    from mpi4py import MPI

    if EVENT == "copy":
        time_a_copy(MPI.COMM_WORLD)
    else:
        main(MPI.COMM_WORLD, range if WAY == "plain" else tg.steps)
