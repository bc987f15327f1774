"""Make a pool the backend of joblib, and thereby of scikit-learn's ``n_jobs``."""

from __future__ import annotations

import sys
import traceback
from concurrent.futures import Future
from dataclasses import dataclass, field
from typing import Any
from weakref import WeakKeyDictionary

from joblib import ParallelBackendBase
from joblib.parallel import FallbackToBackend, ThreadingBackend

from taskgraph.pools.adapters.sklearn import is_same_wrapper, without_unused_context
from taskgraph.pools.calls import CallSeries
from taskgraph.pools.executor import PoolExecutor
from taskgraph.state.origin import is_of_program


def _caller_of_joblib() -> str | None:
    modules = (frame.f_globals.get("__name__", "") for frame, _ in traceback.walk_stack(sys._getframe()))
    return next((name for name in modules if not name.startswith(("joblib.", "taskgraph."))), None)


@dataclass
class _Map:
    series: CallSeries
    function: Any = None
    unfinished: set[Future[Any]] = field(default_factory=set)


class PoolBackend(ParallelBackendBase):  # type: ignore[misc]
    """Submits each of joblib's calls separately, since its batches depend on timing and would never match a record.

    Parameters
    ----------
    width
        What ``n_jobs=-1`` stands for. Some estimators divide their work by it.
    """

    supports_retrieve_callback = True

    def __init__(self, executor: PoolExecutor, width: int) -> None:
        super().__init__(nesting_level=0)
        self._executor, self._width = executor, width
        self._maps = WeakKeyDictionary[Any, _Map]()

    def effective_n_jobs(self, n_jobs: int | None) -> int:
        """Return the number of jobs. With 1, joblib runs the calls by itself."""
        if n_jobs == 0:
            raise ValueError("n_jobs=0 has no meaning: pass n_jobs=-1 to use the pool")
        if n_jobs is None:
            return 1
        return n_jobs if n_jobs > 0 else max(self._width + 1 + n_jobs, 2)

    def configure(self, n_jobs: int | None = 1, parallel: Any = None, **options: Any) -> int:
        """Let the pool decide how many calls are submitted ahead, because it may have more ranks than `n_jobs`."""
        # Libraries take ``prefer`` as the hint that it is, but a program may rely on the shared memory of threads.
        if options.get("prefer") == "threads" and is_of_program(_caller_of_joblib()):
            raise FallbackToBackend(ThreadingBackend(nesting_level=0))
        parallel.pre_dispatch, parallel.batch_size = "all", "auto"
        return self.effective_n_jobs(n_jobs)

    def compute_batch_size(self) -> int:
        """Wait for room, and return 1. `submit` cannot wait, since it holds a lock that finished calls need."""
        self._executor.wait_for_room()
        return 1

    def submit(self, func: Any, callback: Any) -> Future[Any]:
        """Submit a batch of one call."""
        if callback.parallel.n_dispatched_tasks == 1:
            self._maps[callback.parallel] = _Map(self._executor.new_series())
        current = self._maps[callback.parallel]
        ((function, arguments, keywords),) = func.items
        if not is_same_wrapper(function, current.function):  # the series packs a repeated function only once
            current.function = function
        submission = current.series.pack(current.function, arguments, without_unused_context(function, keywords))
        (future,) = self._executor.start([submission])
        current.unfinished.add(future)
        future.add_done_callback(current.unfinished.discard)
        future.add_done_callback(callback)
        return future

    def retrieve_result_callback(self, out: Future[Any]) -> list[Any]:
        """Return the results of a batch."""
        return [out.result()]

    def abort_everything(self, ensure_ready: bool = True) -> None:
        """Cancel the calls of the map that has failed. Other maps may be using this backend too."""
        for parallel, current in list(self._maps.items()):
            if parallel._aborting:
                for future in current.unfinished.copy():
                    future.cancel()
