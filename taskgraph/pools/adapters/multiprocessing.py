"""The methods of `multiprocessing.pool.Pool`, for libraries that expect one."""

from __future__ import annotations

import multiprocessing
import threading
from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from concurrent.futures import Executor, Future, wait
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any

_Callback = Callable[[Any], object] | None


class AsyncResult:
    """Behaves like `multiprocessing.pool.AsyncResult`. `collect` returns the value once all futures are done."""

    def __init__(
        self, futures: Sequence[Future[Any]], collect: Callable[[], Any], callback: _Callback, error_callback: _Callback
    ) -> None:
        self._futures, self._collect = futures, collect
        self._callback, self._error_callback = callback, error_callback
        self._ready, self._lock = threading.Event(), threading.Lock()
        self._missing = len(futures) + 1
        for future in futures:
            future.add_done_callback(self._count)
        self._count(None)

    def ready(self) -> bool:
        """Return whether all calls have ended."""
        return self._ready.is_set()

    def wait(self, timeout: float | None = None) -> None:
        """Wait until all calls have ended, or the time is over."""
        self._ready.wait(timeout)

    def successful(self) -> bool:
        """Return whether all calls have returned. Raise ValueError if some have not ended."""
        if not self.ready():
            raise ValueError("the result is not ready: call wait() first")
        return not any(future.cancelled() or future.exception() for future in self._futures)

    def get(self, timeout: float | None = None) -> Any:
        """Return the value, or raise the first exception."""
        if not self._ready.wait(timeout):
            raise multiprocessing.TimeoutError(f"the result is not ready after timeout={timeout}")
        return self._collect()

    def _count(self, future: object) -> None:
        with self._lock:
            self._missing -= 1
            if self._missing:
                return
        try:
            if self._error_callback is not None or (self._callback is not None and not self._has_failed()):
                self._call_back()
        finally:
            self._ready.set()

    def _has_failed(self) -> bool:
        """Look without reading a failure on behalf of ``main``, which would never hear of it."""
        return any(future.cancelled() or Future.exception(future) is not None for future in self._futures)

    def _call_back(self) -> None:
        try:
            callback, value = self._callback, self._collect()
        except Exception as error:
            callback, value = self._error_callback, error
        if callback is not None:
            callback(value)


class IMapIterator(Iterator[Any]):
    """Behaves like the iterators of `multiprocessing.pool.Pool.imap` and `imap_unordered`."""

    def __init__(self, futures: Sequence[Future[Any]], *, is_ordered: bool) -> None:
        self._queue, self._left = SimpleQueue[Future[Any]](), len(futures)
        self._next: Future[Any] | None = None
        for future in futures:
            if is_ordered:
                self._queue.put(future)
            else:
                future.add_done_callback(self._queue.put)

    def next(self, timeout: float | None = None) -> Any:
        """Return the next result, or raise the exception of its call."""
        if not self._left:
            raise StopIteration
        with suppress(Empty):
            self._next = self._next or self._queue.get(timeout=timeout)
        if (future := self._next) is None or not (future.done() or wait([future], timeout).done):
            raise multiprocessing.TimeoutError(f"the next result is not ready after timeout={timeout}")
        self._next, self._left = None, self._left - 1
        return future.result()

    __next__ = next


class PoolMethods(Executor, ABC):
    """Adds those methods to an executor. They ignore `chunksize`.

    Attributes
    ----------
    size
        The number of workers. Dask and others read it from the private attributes of the standard pools.
    """

    def __init__(self, size: int) -> None:
        self.size = self._max_workers = self._processes = size

    @abstractmethod
    def _submit_all(
        self, function: Callable[..., Any], iterable: Iterable[Any], *, star: bool
    ) -> Sequence[Future[Any]]:
        """Submit a map. With `star`, each item is a sequence of arguments."""

    def apply(self, func: Callable[..., Any], args: Iterable[Any] = (), kwds: Mapping[str, Any] | None = None) -> Any:
        """Return ``func(*args, **kwds)``."""
        return self.apply_async(func, args, kwds).get()

    def apply_async(
        self,
        func: Callable[..., Any],
        args: Iterable[Any] = (),
        kwds: Mapping[str, Any] | None = None,
        callback: _Callback = None,
        error_callback: _Callback = None,
    ) -> AsyncResult:
        """Submit ``func(*args, **kwds)``."""
        future = self.submit(func, *args, **(kwds or {}))
        return AsyncResult([future], future.result, callback, error_callback)

    def imap(self, func: Callable[..., Any], iterable: Iterable[Any], chunksize: int = 1) -> IMapIterator:
        """Return an iterator over the results in order. It can continue after an exception."""
        return IMapIterator(self._submit_all(func, iterable, star=False), is_ordered=True)

    def imap_unordered(self, func: Callable[..., Any], iterable: Iterable[Any], chunksize: int = 1) -> IMapIterator:
        """Return an iterator over the results as they arrive."""
        return IMapIterator(self._submit_all(func, iterable, star=False), is_ordered=False)

    def map_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: _Callback = None,
        error_callback: _Callback = None,
    ) -> AsyncResult:
        """Submit ``func(item)`` for each item."""
        return _as_list(self._submit_all(func, iterable, star=False), callback, error_callback)

    def starmap(self, func: Callable[..., Any], iterable: Iterable[Any], chunksize: int | None = None) -> list[Any]:
        """Return the list of ``func(*item)`` for each item."""
        return [future.result() for future in self._submit_all(func, iterable, star=True)]

    def starmap_async(
        self,
        func: Callable[..., Any],
        iterable: Iterable[Any],
        chunksize: int | None = None,
        callback: _Callback = None,
        error_callback: _Callback = None,
    ) -> AsyncResult:
        """Submit ``func(*item)`` for each item."""
        return _as_list(self._submit_all(func, iterable, star=True), callback, error_callback)

    def close(self) -> None:
        """Refuse further calls."""
        self.shutdown(wait=False)

    def terminate(self) -> None:
        """Refuse further calls, and cancel the others. Running calls are killed when ``main`` returns."""
        self.shutdown(wait=False, cancel_futures=True)

    @abstractmethod
    def join(self) -> None:
        """Wait for all calls, except those that ``main`` has tried to cancel."""


def _as_list(futures: Sequence[Future[Any]], callback: _Callback, error_callback: _Callback) -> AsyncResult:
    return AsyncResult(futures, lambda: [future.result() for future in futures], callback, error_callback)
