"""What ``main`` gets for the calls that it submits: futures, and iterators over their results."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator
from concurrent.futures import Future
from typing import Any, Protocol, TypeVar

import numpy as np

from taskgraph.pools.messages import CallKey, CallOutcome

_Result = TypeVar("_Result")


class FutureOwner(Protocol):
    """What a future needs from its executor."""

    def _cancel(self, futures: list[CallFuture], *, even_if_running: bool = False) -> None:
        """Cancel those calls that have not started."""

    def _note_read(self, failure: CallOutcome) -> None:
        """Note that ``main`` has seen a failure."""


class CallFuture(Future[Any]):
    """The future of a call."""

    _failure: CallOutcome | None = None
    """The outcome of a failed call, until ``main`` has seen it."""
    _has_started = False
    """Whether the call is known to have started."""
    _is_wanted = True
    """False once ``main`` has tried to cancel it."""

    def __init__(self, owner: FutureOwner, key: CallKey) -> None:
        super().__init__()
        self._owner, self._key = owner, key

    def running(self) -> bool:
        """Return whether the call has started, and has not ended."""
        return self._has_started and not self.done()

    def cancel(self) -> bool:
        """Cancel the call unless it is running or done. In any case, the pool will no longer wait for it."""
        self._owner._cancel([self])
        return self.cancelled()

    def _confirm_cancel(self) -> None:
        """Mark the call as cancelled, and wake those who wait for it."""
        super().cancel()
        self.set_running_or_notify_cancel()

    def result(self, timeout: float | None = None) -> Any:
        """Return the result, or raise the exception."""
        try:
            return super().result(timeout)
        except BaseException as error:
            if self._failure is not None and error is self._peek():
                self.exception()
            raise

    def exception(self, timeout: float | None = None) -> BaseException | None:
        """Return the exception, or None."""
        error = super().exception(timeout)
        if error is not None and (failure := self._failure) is not None:
            self._failure = None
            self._owner._note_read(failure)
        return error

    def _peek(self) -> BaseException | None:
        """Do the same as `exception`, but not on behalf of ``main``."""
        return super().exception()


class MapResults(Iterator[_Result]):
    """The results of a map. NumPy would wrap a plain generator in an array of one object, without any error."""

    def __init__(self, results: Generator[_Result, None, None]) -> None:
        self._results = results
        self._rest: list[_Result] | None = None
        self.close: Callable[[], object] = results.close

    def __next__(self) -> _Result:
        return next(self._results)

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Any:
        if self._rest is None:  # some functions of NumPy convert their argument twice
            self._rest = list(self)
        return np.array(self._rest, dtype)
