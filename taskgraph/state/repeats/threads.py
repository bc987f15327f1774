"""Find out whether threads can reorder a sum in this process, so that two runs of a step round differently."""

from __future__ import annotations

import ctypes
import os
import re
import threading
from contextlib import suppress

from taskgraph.core.system.memory_maps import memory_maps
from taskgraph.core.system.origin import own_work

_OPENMP = re.compile(r"/lib[gi]?omp[-.\d]\S*$")
_THREAD_COUNTS = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "NUMBA_NUM_THREADS")


def may_compute_in_threads() -> bool:
    """Return whether the program or its libraries may use several threads.

    BLAS and OpenMP start one thread for each CPU that the process may use, unless a variable says otherwise. Counting
    the threads of the process would not do, because MPI and gRPC have some of their own.
    """
    counts = [os.environ[name].strip() for name in _THREAD_COUNTS if name in os.environ]
    has_pool = any(count != "1" for count in counts) if counts else len(os.sched_getaffinity(0)) > 1
    others = (thread for thread in threading.enumerate() if thread is not threading.main_thread())
    has_workers = any(not thread.daemon and not thread.name.startswith("taskgraph") for thread in others)
    return has_pool or has_workers or _openmp_threads() > 1


def _openmp_threads() -> int:
    """Return the size of the largest OpenMP pool in this process. A library may have set it, whatever the CPUs are."""
    sizes = [1]
    with own_work(), suppress(OSError):
        for path in {one.file for one in memory_maps("omp") if _OPENMP.search(one.file)}:
            with suppress(OSError, AttributeError):
                sizes.append(ctypes.CDLL(path, os.RTLD_NOLOAD).omp_get_max_threads())
    return max(sizes)
