"""Record what a task does in the step after a snapshot, and compare a repeat of that step with the record.

A graph's step is an epoch. Each task judges its own repeat, and waits for no other. So that it is not blamed for the
clocks or the chance of its neighbors, the comparison ends at the first value that it has *received* differently.
"""

from __future__ import annotations

import marshal
import os
import platform
import re
import sys
import time
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from functools import cache, partial
from typing import Any

import numpy as np

from taskgraph.core.system.origin import own_work
from taskgraph.data_classes import NamedTuple
from taskgraph.state.comparing.excerpts import SAMPLED, UNREADABLE, Excerpt, Excerpts, excerpts_of
from taskgraph.state.objects import seeds
from taskgraph.state.outputs import file_events
from taskgraph.state.registry.gaps import GapReporter
from taskgraph.state.repeats.divergence import (
    DEVICE,
    THREADS,
    Agreement,
    Circumstances,
    StepComparison,
    compare,
    may_be_durations,
)
from taskgraph.state.repeats.threads import may_compute_in_threads

MOST_VALUES = 64
"""A record has at most this many of the values that a task sends and receives."""

_FORMAT = 1
"""Raise this with each change to the fields or the excerpts. Records of another format are ignored."""
_CLOCKS = re.compile(r"(time|monotonic|perf_counter|process_time)(_ns)?|(utc)?now|Wtime|default_timer")
_RATES = re.compile(r"rate|speed|per_?s|[fis]ps\b")
_CHECK = "'taskgraph check' helps to tell"
_SLACK_NS = 10**9  # the times of files are coarse, and may come from a server's clock
_REMEDY = (
    "It depends on state that no snapshot holds, such as a generator or a registry within a library, or a value that a "
    "compiled function has kept. Set that state in each step, or save it with tg.register_global"
)


class _FirstRun(NamedTuple):
    began: int
    ended: int
    hashed: int
    values: dict[str, dict[str, Excerpt]]
    state: dict[str, Excerpt]


class StepRecord:
    """One run of a step by one task. With a valid `first` record it is a repeat.

    `state` samples the task. `began` is the time in nanoseconds at which the step began, if that is not now.

    Attributes
    ----------
    is_repeat
        Whether there is a first run to compare with.
    spent_s
        The time that sampling has taken.
    """

    def __init__(self, state: Callable[[], Excerpts], first: bytes | None = None, *, began: int = 0) -> None:
        self._state, self._values = state, dict[str, dict[str, Excerpt]]()
        self._received: list[str] = []
        self._is_whole, self.spent_s, self._began = True, 0.0, began or time.time_ns()
        decoded = _decoded(first)
        self.is_repeat, self._first = decoded is not None, decoded or _FirstRun(self._began, self._began, 0, {}, {})
        self._before, self._entropy, self._read = state() if decoded else {}, seeds.requests_for_entropy(), set[str]()
        if decoded:
            file_events.hear_of_stats()
            file_events.listeners.append(listener := partial(_note_read, self._read))
            weakref.finalize(self, file_events.listeners.remove, listener)

    def note(self, name: str, value: object, *, is_received: bool) -> None:
        """Sample a value that the task has sent or received."""
        if len(self._values) == MOST_VALUES:
            self._is_whole &= not is_received
            return
        began, name = time.monotonic(), f"{name} ({len(self._values) + 1})" if name in self._values else name
        self._values[name] = excerpts_of({name: value}, digests=True)
        self._received += [name] * is_received
        self.spent_s += time.monotonic() - began

    def encode(self) -> bytes:
        """End a first run, and return its record."""
        began, values = time.monotonic(), {name: _plain(one) for name, one in self._values.items()}
        data = marshal.dumps((_setting(), self._began, time.time_ns(), hash("a"), values, _plain(self._state())), 4)
        self.spent_s += time.monotonic() - began
        return data

    def other_cause(self) -> str:
        """Return what the repeat has taken from outside its state, so that it may differ, or an empty string."""
        if seeds.requests_for_entropy() > self._entropy:
            return "a generator without a seed"
        with own_work(), suppress(OSError):
            found = (os.stat(path if os.path.lexists(path) else os.path.dirname(path)) for path in list(self._read))
            return "a changed file" * any(status.st_ctime_ns > self._first.began - _SLACK_NS for status in found)
        return "another program"

    def compare(self, given: Circumstances, state: Excerpts) -> tuple[StepComparison, Excerpts, str]:
        """End a repeat with a `state`. Return the outcome, the excerpts of this run, and what can cause rounding."""
        first, second, is_unseen = dict[str, Excerpt](), dict[str, Excerpt](), False
        for (name, own), (first_name, other) in zip(self._values.items(), self._first.values.items(), strict=False):
            if name != first_name or (name in self._received and _contents(own) != _contents(other)):
                break
            if name in self._received:
                is_unseen |= any(one.digest == SAMPLED or one.form == UNREADABLE.form for one in own.values())
            else:
                first, second = first | other, second | own
        else:
            first, second, is_unseen = first | self._first.state, {**second, **state}, is_unseen or not self._is_whole
        if given.keeps_constants:
            same = dict(_contents(second).items() & _contents(self._before).items())
            first = {path: one for path, one in first.items() if path not in same}
        cause = DEVICE if any(one.is_on_device for one in second.values()) else THREADS * may_compute_in_threads()
        given = given._replace(
            rounding_cause=cause or given.rounding_cause,
            longest_s=max(self._first.ended - self._first.began, time.time_ns() - self._began) / 1e9,
            is_left_to_chance=given.is_left_to_chance or is_unseen,
            pid=os.getpid(),
        )
        return compare(self._before, first, second, given), second, given.rounding_cause

    def report(self, step: str, names: Collection[str], reporter: GapReporter, cause: str = "") -> None:
        """End a repeat of code that uses the `names`. Raise `UsageError` if it differs for certain in a strict job.

        A difference that the value itself explains, as a duration does, is passed over. Any other is only a doubt if
        the step has a `cause` to differ. A clock is one, since it may steer the whole step, as a time budget does.
        """
        given = Circumstances.of_code(names, (), has_scratch=False)
        causes = {
            "a clock": any(map(_CLOCKS.fullmatch, names)),
            "chance or the order of messages": given.is_left_to_chance,
            "the order of a set": "set" in names and self._first.hashed != hash("a"),
        }
        cause = cause or self.other_cause() or next((name for name, applies in causes.items() if applies), "")
        given = given._replace(reads_clocks=False, is_left_to_chance=False, keeps_constants=True)
        outcome, excerpts, _ = self.compare(given, self._state())
        if outcome.agreement is not Agreement.DIFFERENT:
            return
        first = self._first.state | {path: one for some in self._first.values.values() for path, one in some.items()}
        spans = self._elapsed(excerpts)
        found = (path for path in excerpts if path in outcome.paths and not (cause and _RATES.search(path)))
        paths = (one for one in found if not may_be_durations(self._before.get(one), first[one], excerpts[one], *spans))
        if (path := next(paths, None)) is None:  # the later ones may follow from the first
            return
        finding = f"{step} was repeated and gave different values for {path}"
        if cause:
            reporter.ask(f"{finding}, which {cause} may explain. If not, state was lost. {_CHECK}", key="doubt")
        else:
            reporter.report(f"{finding}. {_REMEDY}", key="difference")

    def _elapsed(self, state: Excerpts) -> tuple[float, float, list[float]]:
        """Return how long each run has taken, and the ages of the numbers in the state that may be times."""
        numbers = np.concatenate(
            [[], *(one.values for one in (*self._before.values(), *state.values()) if one.precision)]
        )
        ages = (now - numbers[(now / 2 < numbers) & (numbers <= now)] for now in (time.time(), time.monotonic()))
        first_s, second_s = (self._first.ended - self._first.began) / 1e9, (time.time_ns() - self._began) / 1e9
        return first_s, second_s, [float(age) for some in ages for age in some]


def _plain(excerpts: Excerpts) -> dict[str, tuple[Any, ...]]:
    return {path: tuple(one) for path, one in excerpts.items()}


def _contents(excerpts: Excerpts) -> dict[str, tuple[object, bytes, int]]:
    return {path: (one.form, one.numbers, one.digest) for path, one in excerpts.items()}


def _decoded(data: bytes | None) -> _FirstRun | None:
    def excerpts(plain: dict[str, Any]) -> dict[str, Excerpt]:
        return {path: Excerpt(*one) for path, one in plain.items()}

    with suppress(EOFError, ValueError, TypeError):  # a kill may have cut it short
        setting, began, ended, hashed, values, state = marshal.loads(data or b"")
        if setting == _setting():
            of_values = {name: excerpts(one) for name, one in values.items()}
            return _FirstRun(began, ended, hashed, of_values, excerpts(state))
    return None


@cache
def _setting() -> str:
    """Return what two runs must share to be compared. Libraries choose their kernels by the features of the CPU."""
    features = [name for name, has in np._core._multiarray_umath.__cpu_features__.items() if has]  # type: ignore[attr-defined]
    return f"{_FORMAT} {sys.hexversion} {np.__version__} {platform.machine()} {features}"


def _note_read(paths: set[str], event: str, arguments: tuple[Any, ...]) -> None:
    if (path := file_events.path_read(event, arguments)) is not None:
        paths.add(path)
