"""What the scripts of the tests need of a GPU, from CUDA or from the stand-in. It starts their process group."""

from __future__ import annotations

import os

import torch
import torch.distributed as dist

IS_REAL = os.environ.get("DEVICE") == "cuda"
if not IS_REAL:
    from standin import counter

COUNT = torch.accelerator.device_count()
_TYPE, _INDEX = "cuda" if IS_REAL else "standin", int(os.environ.get("LOCAL_RANK", 0))
OWN, OTHER = (torch.device(_TYPE, index % COUNT) for index in (_INDEX, _INDEX + 1))
_HAS_NCCL = IS_REAL and int(os.environ.get("LOCAL_WORLD_SIZE", 1)) <= COUNT  # it refuses two ranks on one GPU
if "RANK" in os.environ:
    dist.init_process_group("nccl" if _HAS_NCCL else "gloo")


def average(tensor):
    """Replace a tensor by its mean over the ranks."""
    total = tensor if _HAS_NCCL else tensor.cpu()
    dist.all_reduce(total)
    tensor.copy_(total.div_(dist.get_world_size()))


def peak():
    """Return the most bytes that were allocated at a time."""
    return torch.cuda.max_memory_allocated(OWN) if IS_REAL else counter("peak").value


def limit(nbytes):
    """Let allocations fail beyond so many bytes. CUDA's limit counts cached blocks too, so there tests check `peak`."""
    if not IS_REAL:
        counter("limit").value = nbytes


def fail():
    """Let the device break. No program can do that to a real one, so there this raises its exception."""
    if IS_REAL:
        raise torch.AcceleratorError("CUDA error: uncorrectable ECC error encountered")
    counter("is_broken").value = 1
