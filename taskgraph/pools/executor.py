"""The `concurrent.futures.Executor` that ``main`` receives."""

from __future__ import annotations

import itertools
import time
import traceback
from abc import abstractmethod
from collections import OrderedDict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any, NoReturn, TypeVar

import numpy as np

from taskgraph.core.record.words import counted
from taskgraph.core.tasks.stored_code import ForeignCode
from taskgraph.errors import UsageError
from taskgraph.graph.random_streams import seed_of
from taskgraph.pools.adapters.multiprocessing import PoolMethods
from taskgraph.pools.calls import CallOrigin, CallSeries, Submission
from taskgraph.pools.effects import SPAWN
from taskgraph.pools.futures import CallFuture, MapResults
from taskgraph.pools.generators import OWN
from taskgraph.pools.messages import (
    KEY_TRAITS,
    POSITION,
    CallEffects,
    CallKey,
    CallOutcome,
    ExecutorSetup,
    PackedCall,
    SubmitCalls,
)
from taskgraph.pools.output_files import FilesOfCalls
from taskgraph.pools.pickling import load_result
from taskgraph.pools.running import error_in
from taskgraph.pools.sources import own_modules
from taskgraph.pools.traits import names_in
from taskgraph.state.objects import random_state
from taskgraph.state.registry.gaps import GapReporter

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
        self._origin = CallOrigin(
            salt=setup.salt,
            as_released=setup.as_released,
            by_layout=setup.by_layout,
            imported=frozenset(own_modules()),
            read_later=setup.read_later,
            **origin,
        )
        self._numbers = itertools.count()
        self._is_shut_down = False
        self._sent_traits: set[bytes] = set()
        self._read_failures = deque[CallOutcome]()
        self._unread_failures: dict[CallKey, tuple[CallFuture, str]] = {}
        """The failed calls whose futures ``main`` has not asked yet, with the names of their functions."""
        self._series_read: set[int] = set()
        self._advanced = OrderedDict[int, tuple[object, int]]()
        self._files = FilesOfCalls(setup)
        self._setup, self._findings = setup, GapReporter(is_strict=setup.is_strict)
        self._submitted = 0
        self._mistake: UsageError | None = None
        """The error that ends the job, even if ``main`` catches it."""

    @abstractmethod
    def _start(self, submissions: Sequence[Submission]) -> list[CallFuture]:
        """Start calls."""

    def _cancel(self, futures: list[CallFuture], *, even_if_running: bool = False) -> None:
        """Cancel those calls that have not started. With `even_if_running`, drop the outcomes of the others."""
        for future in futures:
            future._is_wanted = False

    def join(self) -> None:
        """Wait for all calls, except those that ``main`` has tried to cancel."""

    def _wait_for_room(self) -> None:
        """Wait while the unfinished calls take much memory."""

    def _new_series(self) -> CallSeries:
        """Begin the next map."""
        if self._is_shut_down:
            raise RuntimeError("cannot schedule new futures after shutdown")
        if self._mistake is not None:
            raise self._mistake
        return CallSeries(next(self._numbers), self._origin, self._seed())

    def _seed(self) -> int:
        """Return the seed of a map. If ``main`` may have seeded a generator, it follows from the state of that."""
        seeds = self._setup.seeds
        if not (names := seeds.of_main - {OWN}):
            return seeds.job
        states = [(name, state) for name, state in sorted(random_state.positions().items()) if name in names]
        return seed_of((repr((seeds.chosen, states)),)) >> 66 if states else seeds.job

    def submit(self, fn: Callable[..., _Result], /, *args: Any, **kwargs: Any) -> Future[_Result]:
        """Schedule ``fn(*args, **kwargs)`` with the values that the arguments have now."""
        submission = self._new_series().pack(fn, args, kwargs)
        return self._start([submission])[0]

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
        calls = _packed(self._new_series(), fn, zip(*iterables, strict=False), is_passive)
        results = self._results(deque(self._start_all(itertools.islice(calls, buffersize))), calls, deadline)
        if callback is not None:
            values = []
            for value in results:
                callback(value)
                values.append(value)
            results = (value for value in values)
        return MapResults(results)

    def _submit_all(self, function: Callable[..., Any], iterable: Iterable[Any], *, star: bool) -> list[CallFuture]:
        """Submit a map. With `star`, each item is a sequence of arguments."""
        items = iterable if star else zip(iterable)
        return self._start_all(_packed(self._new_series(), function, items, type(iterable) in _PASSIVE))

    def shutdown(self, wait: bool = True, *, cancel_futures: bool = False) -> None:
        """Refuse further calls."""
        self._is_shut_down = True

    def _note_read(self, failure: CallOutcome) -> None:
        """Note that ``main`` has seen a failure. It counts as handled once ``main`` submits another call."""
        self._unread_failures.pop(failure.key, None)
        self._series_read.add(_series_of(failure.key))
        if not failure.is_reused:
            self._read_failures.append(failure)

    def _raise_unread_failure(self) -> None:
        """Raise UsageError if ``main`` has ignored a failure, as it does by a bare ``pool.map(f, items)``.

        A map ends at its first exception, or where ``main`` leaves it, so its later failures do not count. Nor do those
        of calls that ``main`` has tried to cancel, which might as well not have started.
        """
        unread = [
            entry
            for key, entry in sorted(self._unread_failures.copy().items())
            if entry[0]._is_wanted and _series_of(key) not in self._series_read
        ]
        if unread:
            future, name = unread[0]
            raise UsageError(
                f"main has not read the failure of {counted(len(unread), 'call')}. To get such an exception, use "
                "list(pool.map(...)) or future.result(). To ignore it, call future.exception(). The first was in "
                f"{name}: {traceback.format_exception_only(future._peek())[0].rstrip()}"
            ) from future._peek()

    def __reduce__(self) -> tuple[Any, ...]:
        return _AbsentPool, ()

    def _start_all(self, calls: Iterable[Submission]) -> list[CallFuture]:
        futures, batch, sent_at = [], [], time.monotonic()
        for call in calls:
            batch.append(call)
            if time.monotonic() > sent_at + _BATCH_S:
                futures += self._start(batch)
                self._wait_for_room()
                batch, sent_at = [], time.monotonic()
        return futures + self._start(batch) if batch else futures

    def _results(
        self, futures: deque[CallFuture], further: Iterator[Submission], deadline: float | None
    ) -> Generator[Any, None, None]:
        self._series_read.update(_series_of(future._key) for future in itertools.islice(futures, 1))
        try:
            while futures:
                result = futures[0].result(None if deadline is None else deadline - time.monotonic())
                futures.popleft()
                if (call := next(further, None)) is not None:
                    futures += self._start([call])
                yield result
        finally:
            self._cancel(list(futures), even_if_running=True)

    def _announce(self, submissions: Sequence[Submission], calls: list[PackedCall]) -> SubmitCalls:
        """Return the message for new calls. Only one thread at a time may call this."""
        self._files.look()
        self._submitted += len(calls)
        traits = {one.call.key[KEY_TRAITS]: one.traits for one in submissions}
        traits = {key: value for key, value in traits.items() if key not in self._sent_traits}
        self._sent_traits.update(traits)
        return SubmitCalls(calls, traits, [self._read_failures.popleft() for _ in range(len(self._read_failures))])

    def _complete(self, future: CallFuture, outcome: CallOutcome, submission: Submission) -> None:
        """Set the result or the exception of a future."""
        if outcome.effects is not None and (mistake := self._mistake_in(outcome.effects, submission)):
            self._mistake = self._mistake or UsageError(mistake)
            future.set_exception(UsageError(mistake))
            return
        if outcome.kind != "returned":
            future._failure = outcome
            self._unread_failures[outcome.key] = future, submission.name
            future.set_exception(error_in(outcome, submission.name, submission.classes))
            return
        try:
            if outcome.is_reused and (gap := self._files.lost_by_reusing(outcome.key)):
                self._findings.report(gap)
            result = load_result(outcome.value, submission.classes)
        except Exception as error:
            if isinstance(error, ForeignCode):  # it must not pass for a failure of the call
                self._mistake = self._mistake or error
            future.set_exception(error)
        else:
            future.set_result(result)

    def _mistake_in(self, effects: CallEffects, submission: Submission) -> str:
        """Return why a call ends the job, if it does. A generator that only a single call draws from is its own."""
        if effects.mistake or not effects.advanced:
            return effects.mistake
        if submission.expects_copies or OWN in names_in(submission.traits, "seeds"):
            return ""
        for index, state, name in effects.advanced:
            generator = submission.generators[index]
            _, earlier = self._advanced.get(id(generator), (None, None))
            if earlier == state or (earlier is not None and OWN not in self._setup.seeds.of_main):
                return (
                    f"a call of {submission.name} and an earlier call each drew from a copy of the same generator "
                    f"{name or f'({type(generator).__name__})'}, so the random numbers repeat. {SPAWN}"
                )
            self._advanced[id(generator)] = generator, state
            if len(self._advanced) > _MOST_GENERATORS:
                self._advanced.popitem(last=False)
        return ""


class _AbsentPool(PoolMethods):
    """What a call gets in place of the pool. An object may hold ``pool.map`` without using it, like DEAP's toolbox."""

    def __init__(self) -> None:
        super().__init__(1)

    def submit(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise UsageError("only main can use the pool: use a loop or the built-in map within a call")

    _submit_all = join = _new_series = submit  # cloudpickle sends ``pool.map`` as the function of the real class


def _series_of(key: CallKey) -> int:
    return int(POSITION.unpack_from(key)[0])


def _packed(
    series: CallSeries, function: Callable[..., Any], items: Iterable[Sequence[Any]], is_passive: bool
) -> Iterator[Submission]:
    for arguments in items:
        yield series.pack(function, arguments, {})
        if not is_passive:
            series.forget_arguments()
