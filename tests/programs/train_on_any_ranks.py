"""Trains with a global batch of 12 on any number of ranks, without dropout, and prints the weights.

Usage: train_on_any_ranks.py ddp|accumulating|fsdp. Each rank notes the samples that it has had in `seen.RANK`. With
JOB_STOPS the job gets the signal of a time limit in the second epoch.
"""

import json
import os
import signal
import sys
import time
from contextlib import nullcontext

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.utils.data import DataLoader, DistributedSampler, TensorDataset

import taskgraph as tg


def main(way):
    dist.init_process_group("gloo")
    rank, ranks = dist.get_rank(), dist.get_world_size()
    torch.manual_seed(0)
    x = torch.randn(96, 7)
    data = TensorDataset(torch.arange(96), x, x.sin().sum(1, keepdim=True))
    sampler = DistributedSampler(data)
    loader = DataLoader(data, int(os.environ.get("SLURM_BATCH", 12)) // ranks, sampler=sampler)
    model = nn.Sequential(nn.Linear(7, 301), nn.Tanh(), nn.Linear(301, 1))
    if way == "fsdp":
        fully_shard(model[0], mesh=dist.init_device_mesh("cpu", (ranks,)))
        fully_shard(model, mesh=dist.init_device_mesh("cpu", (ranks,)))
    else:
        model = nn.parallel.DistributedDataParallel(model)
    optimizer = torch.optim.AdamW(model.parameters(), 1e-3)
    schedule = torch.optim.lr_scheduler.CosineAnnealingLR(optimizer, 24)
    seen = open(f"seen.{rank}", "w")  # noqa: SIM115
    for epoch in tg.steps(3):
        sampler.set_epoch(epoch)
        for step, (numbers, inputs, targets) in tg.steps(enumerate(loader)):
            if (rank, epoch) == (0, 1) and step and "JOB_STOPS" in os.environ:
                if step == 1:
                    os.kill(os.getpid(), signal.SIGUSR1)
                time.sleep(0.7)  # the ranks agree on the stop while they go on
            is_last = way != "accumulating" or step == 7
            with nullcontext() if is_last else model.no_sync():
                loss = nn.functional.mse_loss(model(inputs), targets)
                loss.backward()
            if is_last:
                optimizer.step()
                optimizer.zero_grad()
                schedule.step()
            print(epoch, *numbers.tolist(), file=seen)
        assert loss.isfinite()
    whole = [one.full_tensor() if way == "fsdp" else one for one in model.parameters()]
    if rank == 0:
        print("RESULT", json.dumps(torch.cat([one.flatten() for one in whole]).tolist()))
    dist.destroy_process_group()


if __name__ == "__main__":
    from taskgraph.core.protocol import pacing
    from taskgraph.loops.steps import loop_stride

    loop_stride.GROWTH, pacing.WORK_PER_COST = 1, 0  # each step has a boundary, so the job stops within the epoch
    loop_stride.Stride.pays_for_inner = lambda *_: True
    main(sys.argv[1])
