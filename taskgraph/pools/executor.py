"""The `concurrent.futures.Executor` that ``main`` receives."""

from __future__ import annotations

import itertools
import time
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Executor, Future
from typing import Any, NoReturn, TypeVar

import numpy as np

from taskgraph.errors import UsageError
from taskgraph.pools.blobs import BlobCache
from taskgraph.pools.calls import CallSeries, Submission
from taskgraph.pools.messages import CallOutcome
from taskgraph.pools.pickling import load_result
from taskgraph.pools.running import error_in
from taskgraph.pools.settings import ModuleSettings
from taskgraph.pools.sources import own_modules

_Result = TypeVar("_Result")

_BATCH_S = 0.005
"""A map sends its calls on after packing them for so long."""
_PASSIVE = (list, tuple, range, np.ndarray, itertools.repeat)
"""Iterating over these runs no code that could change an argument between two calls."""


class PoolExecutor(Executor, ABC):
    """Numbers and packs calls. A subclass gets them computed. `CallSeries` describes the arguments."""

    def __init__(self, salt: bytes, reads: Callable[[ModuleSettings], None] = lambda settings: None) -> None:
        self._reads = reads
        self._salt, self._imported = salt, frozenset(own_modules())
        self._numbers = itertools.count()
        self._blobs = BlobCache()
        self._is_shut_down = False
        self.submitted = 0

    @abstractmethod
    def start(self, submissions: Sequence[Submission]) -> list[Future[Any]]:
        """Start calls."""

    def wait_for_room(self) -> None:
        """Wait while the unfinished calls take much memory."""

    def new_series(self) -> CallSeries:
        """Begin the next map."""
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        return CallSeries(next(self._numbers), self._salt, self._imported, self._blobs.get, self._reads)

    def submit(self, fn: Callable[..., _Result], /, *args: Any, **kwargs: Any) -> Future[_Result]:
        """Schedule ``fn(*args, **kwargs)`` with the values that the arguments have now."""
        return self.start([self.new_series().pack(fn, args, kwargs)])[0]

    def map(
        self,
        fn: Callable[..., _Result],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int = 1,
        buffersize: int | None = None,
    ) -> Iterator[_Result]:
        """Submit all calls, and return an iterator over their results. `chunksize` and `buffersize` are ignored."""
        series, futures, batch = self.new_series(), deque[Future[_Result]](), []
        began = sent_at = time.monotonic()
        is_passive = all(type(iterable) in _PASSIVE for iterable in iterables)
        for arguments in zip(*iterables, strict=False):
            batch.append(series.pack(fn, arguments, {}))
            if not is_passive:
                series.forget_arguments()
            if time.monotonic() > sent_at + _BATCH_S:
                futures += self.start(batch)
                self.wait_for_room()
                batch, sent_at = [], time.monotonic()
        futures += self.start(batch)
        return _results(futures, None if timeout is None else began + timeout)

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Refuse further calls."""
        self._is_shut_down = True

    def __reduce__(self) -> tuple[Any, ...]:
        return _AbsentPool, ()


class _AbsentPool(Executor):
    """What a call gets in place of the pool. An object may hold ``pool.map`` without using it, like DEAP's toolbox."""

    def submit(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise UsageError("only main can use the pool: use a loop or the built-in map within a call")

    new_series = submit  # cloudpickle sends ``pool.map`` as the function of the real class


def _results(futures: deque[Future[_Result]], deadline: float | None) -> Iterator[_Result]:
    try:
        while futures:
            yield futures[0].result(None if deadline is None else deadline - time.monotonic())
            futures.popleft()
    finally:
        for future in futures:
            future.cancel()


def complete(future: Future[Any], outcome: CallOutcome, name: str, classes: Sequence[type]) -> None:
    """Set the result or the exception of a future."""
    if outcome.kind != "returned":
        future.set_exception(error_in(outcome, name, classes))
        return
    try:
        result = load_result(outcome.value, classes)
    except Exception as error:
        future.set_exception(error)
    else:
        future.set_result(result)
