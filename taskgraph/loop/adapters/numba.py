"""numba: compiled functions draw from generators that each thread has for itself, and that no script can seed."""

from __future__ import annotations

import ctypes
from typing import Any

from taskgraph.loop.state.adapter import Adapter, adapt, libraries, option, within
from taskgraph.loop.state.origin import WITH_OWN_FILES, imported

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


adapt(within("numba"), Adapter(source=lambda function: getattr(function, "py_func", None)))

libraries.seed_thread.append(_seed)
libraries.of_thread.append(_memory)
libraries.options["numba.set_num_threads"] = option("get_num_threads")
libraries.of_process |= {"numba", "llvmlite"}
WITH_OWN_FILES.add("numba")
