"""A script with `tg.steps` for any number of ranks: a layer under FSDP2, one under DDP, and a global batch of 12."""

import json
import os
import time

import torch
import torch.distributed as dist
from sample import reached
from torch.distributed.fsdp import fully_shard

import taskgraph as tg

dist.init_process_group("gloo")
rank, ranks = dist.get_rank(), dist.get_world_size()
torch.manual_seed(0)
x = torch.linspace(-1, 1, 36).reshape(12, 3)[rank::ranks]
first = fully_shard(torch.nn.Linear(3, 7), mesh=dist.init_device_mesh("cpu", (ranks,)))
second = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(7, 1))
optimizers = [torch.optim.AdamW(layer.parameters(), 0.01) for layer in (first, second)]
for step in tg.steps(9):
    reached(rank, step)
    (second(first(x).tanh()) - x.sum(1, keepdim=True)).square().mean().backward()
    for optimizer in optimizers:
        optimizer.step()
        optimizer.zero_grad()
    time.sleep(0.3 * ("STOP_AT" in os.environ))  # so that the ranks meet before each step
weights = torch.cat([first.weight.full_tensor().flatten(), second.module.weight.flatten()])
if rank == 0:
    os.write(1, f"result {json.dumps(weights.tolist())}\n".encode())
dist.destroy_process_group()
