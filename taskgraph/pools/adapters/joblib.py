"""Make a pool the backend of joblib, and thereby of scikit-learn's ``n_jobs``."""

from __future__ import annotations

import sys
import threading
import traceback
from dataclasses import field
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from joblib._parallel_backends import FallbackToBackend, ParallelBackendBase, ThreadingBackend

from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import dataclass
from taskgraph.pools.adapters.sklearn import is_same_wrapper, keeps_arguments, without_unused_context
from taskgraph.pools.calls import CallSeries
from taskgraph.pools.executor import PoolExecutor
from taskgraph.pools.futures import CallFuture


def _caller_of_joblib() -> str | None:
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((name for name in modules if not name.startswith(("joblib.", "taskgraph."))), None)


@dataclass
class _Map:
    series: CallSeries
    is_passive: bool
    function: Any = None
    unfinished: set[CallFuture] = field(default_factory=set)
    failed: list[CallFuture] = field(default_factory=list)

    def finish(self, future: Any) -> None:
        self.unfinished.discard(future)
        if future._failure is not None:
            self.failed.append(future)


class PoolBackend(ParallelBackendBase):  # type: ignore[misc]
    """Submits each of joblib's calls separately, since its batches depend on timing and would never match a record."""

    supports_retrieve_callback = True

    def __init__(self, executor: PoolExecutor) -> None:
        super().__init__(nesting_level=0)
        self._executor = executor
        self._clients, self._lock = WeakSet[Any](), threading.Lock()
        self._maps = WeakKeyDictionary[Any, _Map]()

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of jobs. With 1, joblib runs the calls by itself."""
        if n_jobs == 0:
            raise ValueError("n_jobs=0 has no meaning: pass n_jobs=-1 to use the pool")
        if n_jobs is None:
            return 1
        return n_jobs if n_jobs > 0 else max(self._executor.size + 1 + n_jobs, 2)

    def configure(self, n_jobs: int | None = 1, parallel: Any = None, **options: Any) -> int:
        """Let the pool decide how many calls are submitted ahead, because it may have more ranks than `n_jobs`."""
        # Libraries take ``prefer`` as the hint that it is, but a program may rely on the shared memory of threads.
        if options.get("prefer") == "threads" and is_of_program(_caller_of_joblib()):
            raise FallbackToBackend(ThreadingBackend(nesting_level=0))
        parallel.pre_dispatch, parallel.batch_size = "all", "auto"
        with self._lock:
            self._clients.add(parallel)
        return self.effective_n_jobs(n_jobs)

    def start_call(self) -> None:
        """Keep joblib from taking `n_jobs` items at once, since a generator may refill one array for each."""
        with self._lock:
            for parallel in self._clients:
                parallel._cached_effective_n_jobs = 1

    def compute_batch_size(self) -> int:
        """Wait for room, and return 1. `submit` cannot wait, since it holds a lock that finished calls need."""
        self._executor._wait_for_room()
        return 1

    def submit(self, func: Any, callback: Any) -> CallFuture:
        """Submit a batch of one call."""
        if callback.parallel.n_dispatched_tasks == 1:
            caller = _caller_of_joblib()
            self._maps[callback.parallel] = _Map(self._executor._new_series(), keeps_arguments(caller))
            self._maps[callback.parallel].series.is_of_library = not is_of_program(caller)
        current = self._maps[callback.parallel]
        ((function, arguments, keywords),) = func.items
        if not is_same_wrapper(function, current.function):  # the series packs a repeated function only once
            current.function = function
        submission = current.series.pack(current.function, arguments, without_unused_context(function, keywords))
        if not current.is_passive:
            current.series.forget_arguments()
        (future,) = self._executor._start([submission])
        current.unfinished.add(future)
        future.add_done_callback(current.finish)
        future.add_done_callback(callback)
        return future

    apply_async = submit  # its name before joblib 1.5

    def retrieve_result_callback(self, out: CallFuture) -> list[Any]:
        """Return the results of a batch."""
        if (error := out._peek()) is not None:
            raise error
        return [out.result()]

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel the calls of the map that has failed. Other maps may be using this backend too."""
        for parallel, current in list(self._maps.items()):
            if parallel._aborting:
                self._executor._cancel(list(current.unfinished), even_if_running=True)
                for future in current.failed[:1]:  # joblib is about to raise it in main
                    future.exception()
