"""numba: compiled functions draw from generators that each thread has for itself, and that no script can seed.

Tested with 0.68.
"""

from __future__ import annotations

import ctypes
from typing import Any

from taskgraph.adapters import declare_package, imported, register_thread_generators

_STATE = ctypes.c_ubyte * 2520
"""The memory of a generator, `rnd_state_t`."""


def _pointers() -> dict[str, int]:
    helper = imported("numba._helperlib")
    return {"np.random": helper.rnd_get_np_state_ptr(), "random": helper.rnd_get_py_state_ptr()} if helper else {}


def _seed(seeds: bytes) -> None:
    for pointer, seed in zip(_pointers().values(), (seeds[:32], seeds[32:]), strict=False):
        imported("numba._helperlib").rnd_seed(pointer, seed)


def _memory() -> dict[str, Any]:
    return {f"{name} of numba": _STATE.from_address(pointer) for name, pointer in _pointers().items()}


register_thread_generators(memory=_memory, seed=_seed)
declare_package("numba", has_own_files=True)
