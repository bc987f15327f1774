"""The numeric libraries of this process: their pools of threads, versions and kernels."""

from __future__ import annotations

import os
import sys
from importlib import import_module
from pathlib import Path
from typing import Any, Protocol

import numpy as np
from threadpoolctl import ThreadpoolController

from taskgraph.protocol.numerics import Library

MODULES_WITH_POOLS = ("torch",)
"""Modules that are a `Pool` themselves. They override OpenMP, and link a BLAS that threadpoolctl cannot see."""

_KERNEL_VARIABLES = {"openblas": "OPENBLAS_CORETYPE", "blis": "BLIS_ARCH_TYPE"}

_NEWEST_FIRST = (
    "sapphirerapids", "cooperlake", "skylakex", "skx", "avx512", "zen3", "zen2", "zen", "haswell", "avx2",
    "sandybridge", "avx", "nehalem", "neoversev2", "neoversen2", "neoversev1", "sve256", "neoversen1",
)  # fmt: skip


class Pool(Protocol):
    """The threads of one library."""

    def get_num_threads(self) -> int:
        """Return their number."""

    def set_num_threads(self, count: int, /) -> object:
        """Set their number."""


def loaded_pools() -> dict[str, Pool]:
    """Return the pools of this process, by the path of a library or the name of a module."""
    pools = {one.filepath: one for one in ThreadpoolController().lib_controllers if one.get_num_threads()}
    modules: dict[str, Any] = {name: sys.modules.get(name) for name in MODULES_WITH_POOLS}
    return pools | {name: module for name, module in modules.items() if hasattr(module, "set_num_threads")}


def resize(pool: Pool, count: int) -> None:
    """Set the number of threads of a pool, and leave every thread free to set another."""
    # Recent versions of threadpoolctl let only the first thread that limits OpenBLAS change that limit.
    release = getattr(pool, "clear_controlling_thread", lambda force: None)
    release(force=True)
    pool.set_num_threads(count)
    release(force=True)


def is_per_thread(pool: Pool) -> bool:
    """Return whether a new thread does not inherit the size of a pool."""
    return getattr(pool, "internal_api", "") in ("openmp", "mkl")


def loaded_libraries() -> tuple[Library, ...]:
    """Describe NumPy, each BLAS, and PyTorch if it is imported."""
    umath = import_module("numpy._core._multiarray_umath")
    features = tuple(name for name in umath.__cpu_dispatch__ if umath.__cpu_features__.get(name))
    found = [Library("numpy", np.__version__, features, "NPY_DISABLE_CPU_FEATURES", "disables")]
    found += [_blas(info, umath.__cpu_features__) for info in ThreadpoolController().select(user_api="blas").info()]
    torch: Any = sys.modules.get("torch")
    if cpu := sys.modules.get("torch.backends.cpu"):
        found.append(_selecting("torch", torch.__version__, cpu.get_cpu_capability().lower(), "ATEN_CPU_CAPABILITY"))
    return tuple(sorted(found, key=lambda library: (library.name, library.version)))


def _blas(info: dict[str, Any], cpu: dict[str, bool]) -> Library:
    api, folder = info["internal_api"], Path(info["filepath"]).parent
    name = f"{folder.stem}'s {api}" if folder.suffix == ".libs" else api  # each wheel has its own copy
    if api == "mkl":  # it does not report its choice
        newest = "AVX512" if cpu.get("AVX512F") else "AVX2" if cpu.get("AVX2") else "COMPATIBLE"
        return _selecting(name, info["version"], os.environ.get("MKL_CBWR", newest), "MKL_CBWR")
    return _selecting(name, info["version"], info.get("architecture") or "", _KERNEL_VARIABLES.get(api, ""))


def _selecting(name: str, version: object, kernel: str, variable: str) -> Library:
    age = (*_NEWEST_FIRST, kernel.lower()).index(kernel.lower())
    return Library(name, str(version), (kernel,), variable, "selects", age)
