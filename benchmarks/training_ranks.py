"""The two ranks of `training.py`: one row, trained in turns by the trainer, by DDP, and by the floor."""

import ctypes
import gc
import itertools
import json
import re
import signal
import sys
import threading
import time
from collections import Counter
from contextlib import nullcontext
from pathlib import Path

import taskgraph as tg  # isort: skip  # before MPI starts

import numpy as np
import torch
import torch.distributed as dist
import training_models
from mpi4py import MPI
from torch.utils.data import DataLoader, DistributedSampler

from taskgraph.protocol.pacing import WORK_PER_COST
from taskgraph.training.saved import SavedTraining
from taskgraph.watch import sampler as rank_sampler

WORLD = MPI.COMM_WORLD
RANK, OTHER = WORLD.rank, 1 - WORLD.rank
calls = tg.scratch([])  # when each micro-batch began
snapshots = []


def timed(function, times):
    def call(*arguments):
        times.append(time.perf_counter())
        return function(*arguments)

    return call


def micro_batches(work):
    sampler, workers = DistributedSampler(work.data, 2, RANK), work.workers
    loader = DataLoader(
        work.data, work.micro_batch, sampler=sampler, num_workers=workers, persistent_workers=workers > 0
    )
    return itertools.chain.from_iterable(itertools.repeat(loader))


def trainer(work, tasks, steps):
    sizes = {"batch_size": tasks * work.micro_batch, "tasks": tasks, "steps": steps, "workers": work.workers}
    assert tg.Trainer(work.model, work.optimizer(work.trained()), work.data, work.loss, **sizes).start() == 0


def ddp(work, tasks, steps):
    model = torch.nn.parallel.DistributedDataParallel(work.model, gradient_as_bucket_view=not work.is_sparse)
    optimizer, batches, own = work.optimizer(work.trained()), micro_batches(work), tasks // 2
    for _ in range(steps):
        for number in range(1, own + 1):
            with nullcontext() if number == own else model.no_sync():
                (work.loss(model, next(batches)) / own).backward()
        optimizer.step()
        optimizer.zero_grad()


def floor(work, tasks, steps):
    """Make the trainer's sums with plain mpi4py, and protect nothing."""
    parameters, batches = work.trained(), micro_batches(work)

    def subtree(size):
        if size == 1:
            return torch.autograd.grad(work.loss(work.model, next(batches)) / tasks, parameters)
        left = subtree(size // 2)
        torch._foreach_add_(left, subtree(size // 2))
        return left

    step = sparse_step(work) if work.is_sparse else halved_step(work)
    for _ in range(steps):
        step(subtree(tasks // 2))


def halved_step(work):
    weights = torch.cat([parameter.detach().flatten() for parameter in work.trained()])
    torch.nn.utils.vector_to_parameters(weights, work.trained())
    flat, halves = torch.empty_like(weights), weights.chunk(2)
    halves[RANK].grad = received = torch.empty_like(halves[RANK])
    optimizer = work.optimizer([halves[RANK]])

    def step(gradients):
        parts = torch.cat([gradient.flatten() for gradient in gradients], out=flat).chunk(2)
        WORLD.Sendrecv(parts[OTHER].numpy(), OTHER, recvbuf=received.numpy(), source=OTHER)
        received.add_(parts[RANK])
        optimizer.step()
        WORLD.Sendrecv(halves[RANK].numpy(), OTHER, recvbuf=halves[OTHER].numpy(), source=OTHER)

    return step


def sparse_step(work):
    table, *dense = work.trained()
    optimizer = work.optimizer(work.trained())

    def step(gradients):
        own = gradients[0]._indices().T, gradients[0]._values(), *gradients[1:]
        indices, values, *pairs = zip(*WORLD.allgather([part.numpy() for part in own]), strict=True)
        indices, values = (torch.from_numpy(np.concatenate(pair)) for pair in (indices, values))
        table.grad = torch.sparse_coo_tensor(indices.T, values, table.shape, check_invariants=False)
        for parameter, (first, second) in zip(dense, pairs, strict=True):
            parameter.grad = torch.from_numpy(first + second)
        optimizer.step()

    return step


def watch_memory(samples, is_done):
    while not is_done.wait(0.05):
        kibibytes = int(re.search(r"RssAnon:\s*(\d+)", Path("/proc/self/status").read_text())[1])
        samples.append((time.perf_counter(), kibibytes * 1024 / 1e6))


def measure(train, model, tasks, steps):
    """Return the mean time of a step after the first fifth, and the peak of private memory then and overall."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    torch.manual_seed(0)
    work, memory, is_done = getattr(training_models, model)(), [], threading.Event()
    calls.clear()
    threading.Thread(target=watch_memory, args=(memory, is_done), daemon=True).start()
    train(work._replace(loss=timed(work.loss, calls)), tasks, steps)
    is_done.set()
    assert len(calls) == steps * tasks // 2, "the audit has repeated a micro-batch"
    starts = np.array(calls[:: tasks // 2][max(steps // 5, 2) : -1])  # the trainer audits its last step
    durations, has_snapshot = np.diff(starts), np.histogram(snapshots, starts)[0] > 0
    is_too_short = train is trainer and has_snapshot.sum() < 3
    step_s = durations[~has_snapshot].mean() * (1 + 1 / WORK_PER_COST) if is_too_short else durations.mean()
    in_steps = max(size for at, size in memory if starts[0] < at < starts[-1])
    return {"s": step_s, "mb": in_steps, "peak_mb": max(size for _, size in memory), "starts": starts.tolist()}


def profile(train, *row):
    """Return the seconds per step in the costliest functions. A sample counts for the time since the one before."""
    samples, ours = [], (str(Path(tg.__file__).parent), __file__)

    def sample(number, frame):
        # Python handles a signal when a function begins, so the time until then belongs to its caller.
        while frame.f_back and (frame.f_lasti <= 4 or not frame.f_code.co_filename.startswith(ours)):
            frame = frame.f_back
        samples.append((time.perf_counter(), frame.f_code.co_qualname))

    signal.signal(signal.SIGALRM, sample)
    signal.setitimer(signal.ITIMER_REAL, 0.003, 0.003)
    starts, seconds = measure(train, *row)["starts"], Counter()
    signal.setitimer(signal.ITIMER_REAL, 0)
    for (before, _), (at, place) in itertools.pairwise(samples):
        if starts[0] < at < starts[-1]:
            seconds[place] += (at - before) / (len(starts) - 1)
    return [("total", seconds.total()), *seconds.most_common(16)]


def main(model, tasks, steps, rounds, profiles=False):
    SavedTraining.digests = timed(SavedTraining.digests, snapshots)  # each snapshot begins with these
    rank_sampler.FIRST_SAMPLES = 0
    torch.set_num_threads(1)
    dist.init_process_group("gloo", Path("store").absolute().as_uri(), rank=RANK, world_size=2)
    row, found = (model, int(tasks), int(steps)), {"ddp": [], "trainer": [], "floor": []}
    for number in range(int(rounds)):
        for train in [ddp, trainer, floor][:: -1 if number % 2 else 1]:
            found[train.__name__].append(measure(train, *row))
    if profiles:
        found["profiles"] = {train.__name__: profile(train, *row) for train in (trainer, floor)}
    dist.destroy_process_group()
    if RANK == 0:
        print(json.dumps(found))


main(*sys.argv[1:])
