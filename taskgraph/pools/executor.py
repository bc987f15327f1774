"""The `concurrent.futures.Executor` that ``main`` receives."""

from __future__ import annotations

import itertools
import time
from abc import abstractmethod
from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, NoReturn, TypeVar

import numpy as np

from taskgraph.core.record.words import counted
from taskgraph.errors import UsageError
from taskgraph.pools.adapters.multiprocessing import PoolMethods
from taskgraph.pools.calls import CallOrigin, CallSeries, Submission
from taskgraph.pools.effects import SPAWN
from taskgraph.pools.futures import CallFuture, MapResults
from taskgraph.pools.messages import KEY_TRAITS, POSITION, CallKey, CallOutcome, ExecutorSetup, PackedCall, SubmitCalls
from taskgraph.pools.output_files import FilesOfCalls
from taskgraph.pools.pickling import load_result
from taskgraph.pools.running import error_in
from taskgraph.pools.sources import own_modules
from taskgraph.state.gaps import GapReporter

_Result = TypeVar("_Result")

_BATCH_S = 0.005
"""How long a map packs calls before it sends them on, in seconds."""
_PASSIVE = (list, tuple, range, np.ndarray, itertools.repeat)
"""Iterating over these runs no code that could change an argument between two calls."""
_MOST_GENERATORS = 4096
"""The executor remembers this many generators of which a call has advanced a copy."""


class PoolExecutor(PoolMethods):
    """Numbers and packs calls, and completes their futures. A subclass gets them computed.

    Parameters
    ----------
    **origin
        Further fields of `CallOrigin`.
    """

    def __init__(self, setup: ExecutorSetup, **origin: Any) -> None:
        super().__init__(setup.width)
        self._origin = CallOrigin(salt=setup.salt, imported=frozenset(own_modules()), **origin)
        self._numbers = itertools.count()
        self._is_shut_down = False
        self._sent_traits: set[bytes] = set()
        self._read_failures = deque[CallOutcome]()
        self._unread_failures: dict[CallKey, str] = {}
        """What has gone wrong in the calls whose futures ``main`` has not asked yet."""
        self._series_seen_failing: set[int] = set()
        self._advanced = OrderedDict[int, object]()
        self._files = FilesOfCalls(setup)
        self.setup, self.findings = setup, GapReporter(is_strict=setup.is_strict)
        self.submitted = 0

    @abstractmethod
    def start(self, submissions: Sequence[Submission]) -> list[CallFuture]:
        """Start calls."""

    def cancel(self, futures: list[CallFuture], *, even_if_running: bool = False) -> None:
        """Cancel those calls that have not started. With `even_if_running`, drop the outcomes of the others."""

    def join(self) -> None:
        """Wait for all calls, except those that ``main`` has tried to cancel."""

    def wait_for_room(self) -> None:
        """Wait while the unfinished calls take much memory."""

    def new_series(self) -> CallSeries:
        """Begin the next map."""
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        return CallSeries(next(self._numbers), self._origin)

    def submit(self, fn: Callable[..., _Result], /, *args: Any, **kwargs: Any) -> Future[_Result]:
        """Schedule ``fn(*args, **kwargs)`` with the values that the arguments have now."""
        submission = self.new_series().pack(fn, args, kwargs)
        return self.start([submission])[0]

    def map(
        self,
        fn: Callable[..., _Result],
        *iterables: Iterable[Any],
        timeout: float | None = None,
        chunksize: int | None = 1,
        buffersize: int | None = None,
        callback: Callable[[_Result], object] | None = None,
    ) -> Iterator[_Result]:
        """Submit a call for each item, and return an iterator over the results.

        Parameters
        ----------
        timeout
            The seconds from this call after which the iterator raises TimeoutError if the next result is not there.
        chunksize
            Ignored. As with `multiprocessing.pool.Pool`, it may follow a single iterable without its name.
        buffersize
            The most calls to submit ahead of the results that were taken. By default, all are submitted at once.
        callback
            Is called with each result in order before this method returns, as by the pools of schwimmbad.
        """
        if buffersize is not None and not isinstance(buffersize, int):
            raise TypeError(f"buffersize={buffersize!r} must be an integer or None")
        if buffersize is not None and buffersize < 1:
            raise ValueError(f"buffersize={buffersize} must be at least 1, or None")
        if len(iterables) == 2 and isinstance(iterables[1], int):
            iterables = iterables[:1]
        deadline = None if timeout is None else time.monotonic() + timeout
        is_passive = buffersize is None and all(type(iterable) in _PASSIVE for iterable in iterables)
        calls = _packed(self.new_series(), fn, zip(*iterables, strict=False), is_passive)
        results = self._results(deque(self._start_all(itertools.islice(calls, buffersize))), calls, deadline)
        if callback is not None:
            values = []
            for value in results:
                callback(value)
                values.append(value)
            results = (value for value in values)
        return MapResults(results)

    def submit_all(self, function: Callable[..., Any], iterable: Iterable[Any], *, star: bool) -> list[CallFuture]:
        """Submit a map. With `star`, each item is a sequence of arguments."""
        items = iterable if star else zip(iterable)
        return self._start_all(_packed(self.new_series(), function, items, type(iterable) in _PASSIVE))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Refuse further calls."""
        self._is_shut_down = True

    def note_read(self, failure: CallOutcome) -> None:
        """Note that ``main`` has seen a failure. It counts as handled once ``main`` submits another call."""
        self._unread_failures.pop(failure.key, None)
        self._series_seen_failing.add(_series_of(failure.key))
        if not failure.is_reused:
            self._read_failures.append(failure)

    def warn_of_unread_failures(self) -> None:
        """Report the failures that ``main`` has ignored, as it does by a bare ``pool.map(f, items)``.

        A map ends at its first exception, so its other failures do not count.
        """
        failures = sorted(self._unread_failures.copy().items())
        if unread := [text for key, text in failures if _series_of(key) not in self._series_seen_failing]:
            self.findings.ask(
                f"main has not read the failure of {counted(len(unread), 'call')}. To get such an exception, use "
                f"list(pool.map(...)) or future.result(). The first was in {unread[0]}",
                "unread failures",
            )

    def __reduce__(self) -> tuple[Any, ...]:
        return _AbsentPool, ()

    def _start_all(self, calls: Iterable[Submission]) -> list[CallFuture]:
        futures, batch, sent_at = [], [], time.monotonic()
        for call in calls:
            batch.append(call)
            if time.monotonic() > sent_at + _BATCH_S:
                futures += self.start(batch)
                self.wait_for_room()
                batch, sent_at = [], time.monotonic()
        return futures + self.start(batch) if batch else futures

    def _results(
        self, futures: deque[CallFuture], further: Iterator[Submission], deadline: float | None
    ) -> Generator[Any, None, None]:
        try:
            while futures:
                result = futures[0].result(None if deadline is None else deadline - time.monotonic())
                futures.popleft()
                if (call := next(further, None)) is not None:
                    futures += self.start([call])
                yield result
        finally:
            self.cancel(list(futures), even_if_running=True)

    def _announce(self, submissions: Sequence[Submission], calls: list[PackedCall]) -> SubmitCalls:
        """Return the message for new calls. Only one thread at a time may call this."""
        self._files.look()
        self.submitted += len(calls)
        traits = {one.call.key[KEY_TRAITS]: one.traits for one in submissions}
        traits = {key: value for key, value in traits.items() if key not in self._sent_traits}
        self._sent_traits.update(traits)
        return SubmitCalls(calls, traits, [self._read_failures.popleft() for _ in range(len(self._read_failures))])

    def _complete(self, future: CallFuture, outcome: CallOutcome, submission: Submission) -> None:
        """Set the result or the exception of a future."""
        if outcome.effects is not None:
            for index in outcome.effects.advanced:
                self._note_advanced(submission.generators[index], submission.name)
        if outcome.kind != "returned":
            future.failure = outcome
            if future.is_wanted:
                last_line = outcome.text.rstrip().rpartition("\n")[2]
                self._unread_failures[outcome.key] = f"{submission.name}: {last_line}"
            future.set_exception(error_in(outcome, submission.name, submission.classes))
            return
        try:
            if outcome.is_reused and (gap := self._files.lost_by_reusing(outcome.key)):
                self.findings.report(gap)
            result = load_result(outcome.value, submission.classes)
        except Exception as error:
            future.set_exception(error)
        else:
            future.set_result(result)

    def _note_advanced(self, generator: object, name: str) -> None:
        """Warn if an earlier call has advanced a copy of the same generator. That of a single call is its own."""
        if id(generator) in self._advanced:
            self.findings.ask(
                f"a call of {name} and an earlier call each drew from a copy of the same {type(generator).__name__}, "
                f"so the random numbers repeat. {SPAWN}",
                name,
            )
        self._advanced[id(generator)] = generator
        if len(self._advanced) > _MOST_GENERATORS:
            self._advanced.popitem(last=False)


class _AbsentPool(PoolMethods):
    """What a call gets in place of the pool. An object may hold ``pool.map`` without using it, like DEAP's toolbox."""

    def __init__(self) -> None:
        super().__init__(1)

    def submit(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise UsageError("only main can use the pool: use a loop or the built-in map within a call")

    submit_all = join = new_series = submit  # cloudpickle sends ``pool.map`` as the function of the real class


def _series_of(key: CallKey) -> int:
    return int(POSITION.unpack_from(key)[0])


def _packed(
    series: CallSeries, function: Callable[..., Any], items: Iterable[Sequence[Any]], is_passive: bool
) -> Iterator[Submission]:
    for arguments in items:
        yield series.pack(function, arguments, {})
        if not is_passive:
            series.forget_arguments()
