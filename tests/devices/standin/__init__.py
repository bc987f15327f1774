"""A backend of PyTorch that stands in for two GPUs: ``import standin``, then ``torch.ones(3, device="standin:1")``.

Its tensors have real storages, so they take the way that those of CUDA take. This module is its ``torch.standin``.
"""

from __future__ import annotations

import ctypes
import os
import sys

import torch

torch.utils.rename_privateuse1_backend("standin")
_library = ctypes.CDLL(os.environ["STANDIN_LIBRARY"])
_generators = [torch.Generator().manual_seed(int.from_bytes(os.urandom(7))) for _ in range(2)]


def counter(name):
    """Return a variable of standin.cpp."""
    return ctypes.c_long.in_dll(_library, name)


def is_available():
    return True


def is_initialized():
    return True


def _is_in_bad_fork():
    return False


def device_count():
    return len(_generators)


def current_device():
    return torch.accelerator.current_device_index()


def manual_seed_all(seed):
    for generator in _generators:
        generator.manual_seed(seed)


def get_rng_state(device):
    return _generators[device].get_state()


def set_rng_state(state, device):
    _generators[device].set_state(state)


def _drawing(name):
    def draw(tensor, *arguments, generator=None):
        numbers = torch.empty(tensor.shape, dtype=tensor.dtype, device="cpu")
        return tensor.copy_(getattr(numbers, name)(*arguments, generator=_generators[tensor.device.index]))

    return draw


_operations = torch.library.Library("aten", "IMPL")
for _name in ("uniform_", "normal_"):
    _operations.impl(_name, _drawing(_name), "PrivateUse1")
torch._register_device_module("standin", sys.modules[__name__])
