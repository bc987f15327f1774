"""The two ranks of `training.py`: one row, trained by the trainer, by DDP, or by the floor."""

import itertools
import json
import re
import signal
import sys
import threading
import time
from contextlib import nullcontext
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import patch

import taskgraph as tg  # isort: skip  # before MPI starts

import numpy as np
import torch
import torch.distributed as dist
import training_models
from mpi4py import MPI
from time_slices import RankClock
from torch.utils.data import DataLoader, DistributedSampler

from taskgraph._native.epochs import pacer
from taskgraph.core.engine.worker import copying
from taskgraph.core.watch import sampler as rank_sampler
from taskgraph.training.gradients import Gradients
from taskgraph.training.heap import KeptHeap
from taskgraph.training.loss_check import LossCheck
from taskgraph.training.saved import SavedTraining

WORLD = MPI.COMM_WORLD
RANK, OTHER = WORLD.rank, 1 - WORLD.rank
clock = tg.scratch(RankClock())
calls = tg.scratch([])  # when each micro-batch began
checking = tg.scratch([])
snapshots, gradients_ready = [], []


def timed(function, times):
    """Return a function that also records when it returns anything but None."""

    def call(*arguments):
        if (result := function(*arguments)) is not None:
            times.append(clock.now())
        return result

    return call


def with_timed_loss(work, tasks):
    loss = work.loss

    def forward(model, batch):
        if not checking:
            clock.report_step(len(calls) // (tasks // 2))
            calls.append(clock.now())
        return loss(model, batch)

    return work._replace(loss=forward)


def check_loss(check, run=LossCheck.run):
    """Run the trainer's check of the loss. Its memory counts, but its calls of the loss are no micro-batches."""
    checking.append(check)
    run(check)
    checking.clear()


def micro_batches(work):
    sampler, workers = DistributedSampler(work.data, 2, RANK), work.workers
    loader = DataLoader(
        work.data, work.micro_batch, sampler=sampler, num_workers=workers, persistent_workers=workers > 0
    )
    return itertools.chain.from_iterable(itertools.repeat(loader))


def trainer(work, tasks, steps):
    sizes = {"batch_size": tasks * work.micro_batch, "tasks": tasks, "steps": steps, "workers": work.workers}
    assert tg.Trainer(work.model, work.optimizer(work.trained()), work.data, work.loss, **sizes).start() == 0


def ddp(work, tasks, steps, keeps_heap):
    dist.init_process_group("gloo", Path("store").absolute().as_uri(), rank=RANK, world_size=2)
    model = torch.nn.parallel.DistributedDataParallel(work.model, gradient_as_bucket_view=not work.is_sparse)
    optimizer, batches, own = work.optimizer(work.trained()), micro_batches(work), tasks // 2
    heap = KeptHeap(is_wanted=keeps_heap)
    for _ in range(steps):
        for number in range(1, own + 1):
            with nullcontext() if number == own else model.no_sync():
                (work.loss(model, next(batches)) / own).backward()
        optimizer.step()
        optimizer.zero_grad()
        heap.after_step()
    del model  # as the last owner of the group, it would wait for Gloo's threads while it holds the GIL that they need
    dist.destroy_process_group()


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
    heap = KeptHeap(is_wanted=True)
    for _ in range(steps):
        step(timed(subtree, gradients_ready)(tasks // 2))
        heap.after_step()


def exchange(sent, received):
    WORLD.Sendrecv(sent.numpy(), OTHER, recvbuf=received.numpy(), source=OTHER)


def halved_step(work):
    weights = torch.cat([parameter.detach().flatten() for parameter in work.trained()])
    torch.nn.utils.vector_to_parameters(weights, work.trained())
    flat, halves = torch.empty_like(weights), weights.chunk(2)
    halves[RANK].grad = received = torch.empty_like(halves[RANK])
    optimizer = work.optimizer([halves[RANK]])

    def add_up(gradients):
        parts = torch.cat([gradient.flatten() for gradient in gradients], out=flat).chunk(2)
        exchange(parts[OTHER], received)
        received.add_(parts[RANK])

    def step(gradients):
        add_up(gradients)
        optimizer.step()
        exchange(halves[RANK], halves[OTHER])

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
        samples.append((clock.now(), kibibytes * 1024 / 1e6))


def start_profile(samples):
    """Record every 3 ms in which function of taskgraph or of this file the rank is, and its other threads' CPU time."""
    ours = str(Path(tg.__file__).parent), __file__

    def sample(number, frame):
        # Python handles a signal when a function begins, so the time until then belongs to its caller.
        while frame.f_back and (frame.f_lasti <= 4 or not frame.f_code.co_filename.startswith(ours)):
            frame = frame.f_back
        place = frame.f_code.co_qualname.replace(".<locals>", "")
        samples.append((clock.now(), place, time.process_time() - time.thread_time()))
        signal.setitimer(signal.ITIMER_REAL, 0.003)

    signal.signal(signal.SIGALRM, sample)
    signal.setitimer(signal.ITIMER_REAL, 0.003)


def main(side, model, tasks, steps, *options):
    tasks, steps = int(tasks), int(steps)
    SavedTraining.digests = timed(SavedTraining.digests, snapshots)  # each snapshot begins with these
    LossCheck.run = check_loss
    # A pause counts neither as work nor as the cost of a snapshot.
    patch.object(pacer, "monotonic", clock.now).start()
    patch.object(copying, "time", SimpleNamespace(monotonic=clock.now)).start()
    patch.object(rank_sampler, "FIRST_SAMPLES", 0).start()
    torch.set_num_threads(1)
    torch.manual_seed(0)
    work = with_timed_loss(getattr(training_models, model)(), tasks)
    work.optimizer(work.trained())  # the first one imports much of PyTorch
    clock.wait_for_other_jobs(RANK)

    memory, samples, is_done = [], [], threading.Event()
    if "profile" in options:
        Gradients.add = timed(Gradients.add, gradients_ready)
        start_profile(samples)
    else:
        threading.Thread(target=watch_memory, args=(memory, is_done), daemon=True).start()
    tuned_ddp = partial(ddp, keeps_heap="heap" in options)
    {"trainer": trainer, "ddp": tuned_ddp, "control": tuned_ddp, "floor": floor}[side](work, tasks, steps)
    signal.signal(signal.SIGALRM, signal.SIG_IGN)
    is_done.set()
    assert len(calls) == steps * tasks // 2, "a micro-batch was repeated"
    times = {"starts": calls[:: tasks // 2], "snapshots": snapshots, "ready": gradients_ready}
    Path(f"rank{RANK}.json").write_text(json.dumps(times | {"memory": memory, "samples": samples}))


main(*sys.argv[1:])
