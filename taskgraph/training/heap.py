"""Keep the memory that one step frees for the next step, as PyTorch's caching allocator does on a GPU.

On a CPU, tensors come from ``malloc``. glibc maps each block above 32 MiB separately, and unmaps it when it is freed.
It returns the top of its heap too. Every step then pays a page fault for each 4 KiB of its activations and gradients,
which can be a quarter of its time. Two settings prevent that: https://man7.org/linux/man-pages/man3/mallopt.3.html.

The price is fragmentation, since a freed block may not fit the next request. So the first step runs with the usual
settings, and memory is kept only while the host has plenty of room.
"""

from __future__ import annotations

import ctypes
import math
import os
import platform
import resource
import time
from collections.abc import Mapping

from taskgraph._native.memory.pool import bypass_pool
from taskgraph.core.system.memory import available_memory

_M_TRIM_THRESHOLD, _M_MMAP_THRESHOLD, _M_MMAP_MAX = -1, -3, -4
_KEEPING = {_M_MMAP_MAX: 0, _M_TRIM_THRESHOLD: -1}
_USUAL = {_M_MMAP_MAX: 65536, _M_MMAP_THRESHOLD: 32 << 20, _M_TRIM_THRESHOLD: 64 << 20}
"""After any `mallopt`, glibc no longer raises its thresholds by itself. These are the highest that it would reach."""

_HEADROOM = 0.25
"""The host must have room for each rank to grow by this fraction of its peak."""
_CHECK_S = 1.0


def is_tuned_by_user(environ: Mapping[str, str]) -> bool:
    """Return whether the environment sets any of the same parameters of ``malloc``."""
    tunables = environ.get("GLIBC_TUNABLES", "")
    names = "mmap_max", "mmap_threshold", "trim_threshold"
    return any(f"MALLOC_{name.upper()}_" in environ or f"glibc.malloc.{name}=" in tunables for name in names)


class KeptHeap:
    """Switches ``malloc`` between keeping and returning freed memory.

    Attributes
    ----------
    local_ranks
        The number of ranks that share the memory of this host.
    """

    def __init__(self, *, is_wanted: bool) -> None:
        self.local_ranks = 1
        self._may_keep = is_wanted and platform.libc_ver()[0] == "glibc" and not is_tuned_by_user(os.environ)
        self._has_kept = self._is_scarce = False
        self._checked_at = -math.inf

    def after_step(self) -> None:
        """Keep freed memory from now on, or give that up for good if memory has become scarce."""
        if not self._may_keep or time.monotonic() < self._checked_at + _CHECK_S:
            return
        self._checked_at = time.monotonic()
        peak = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        self._is_scarce = self._is_scarce or available_memory() < _HEADROOM * peak * self.local_ranks
        if self._is_scarce:
            self.release()  # again and again, since later blocks fill the gaps in the heap and stay there when freed
        else:
            self._has_kept = True
            _configure(_KEEPING)
            bypass_pool(True)  # received gradients reuse the memory of the activations, which are freed by then

    def release(self) -> None:
        """Return the kept memory to the system, and restore the usual settings until the next check."""
        if self._has_kept:
            _configure(_USUAL)
            bypass_pool(False)
            ctypes.CDLL(None).malloc_trim(ctypes.c_size_t(0))


def _configure(parameters: Mapping[int, int]) -> None:
    for parameter, value in parameters.items():
        ctypes.CDLL(None).mallopt(parameter, value)
