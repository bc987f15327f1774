"""Find the variables that hold a time from before a checkpoint.

A job may wait for days before it resumes. A program that compares such a variable with the clock then takes the wait
for its own running time. Variables are told by their values, so it does not matter how the program has read the clock.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Mapping
from datetime import datetime
from itertools import islice
from typing import Any

Time = int | float | datetime
Times = Mapping[str, Time]
"""Values that may be times, by path."""

_MOST = 1000
"""Each snapshot contains the times, so only the first ones count: variables come before attributes."""

_YEAR_S = 365 * 24 * 3600

_LEAST_UPTIME_S = time.monotonic() / 2
"""`time.monotonic` counts from the start of the machine. A duration that the program has measured is far less."""

_CLOCKS: list[tuple[Callable[[], float], float]] = []
"""Each clock, and what it showed at the import of taskgraph."""

_WORDS = re.compile(
    r"(w|wall|run|cpu)?tim(es?|ers?|ings?|eit|estamps?)|clock|elapsed|durations?|wall|sec(ond)?s?|ms|ns|perf|monotonic"
    r"|(utc)?now|today|tic|toc|eta|throughput|memory|rss|(get)?rusage|pid"
)
"""Words in the names of times, and of what else a process measures of itself."""


def read_clocks() -> None:
    """Let `is_reading` recognize the times that the program reads from now on."""
    _CLOCKS.extend((clock, clock()) for clock in (time.time, time.time_ns, time.monotonic, time.monotonic_ns))


def is_name_of_time(name: str) -> bool:
    """Return whether a name or a path sounds like that of a clock, or of a measured time."""
    return any(_WORDS.fullmatch(word.lower()) for word in re.findall(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])", name))


def is_reading(value: object) -> bool:
    """Return whether a value is a time that a clock has shown while this process ran."""
    if isinstance(value, datetime) and _is_date(value):
        value = value.timestamp()
    return type(value) in (int, float) and any(first <= value <= clock() for clock, first in _CLOCKS)  # type: ignore[operator]


def _is_date(value: Time) -> bool:
    """Return whether a value is within a year of now, as a `datetime`, or in seconds or nanoseconds since 1970."""
    if isinstance(value, datetime):
        return abs(value.year - time.gmtime().tm_year) <= 1
    now = time.time_ns() // 10**9
    return any((now - _YEAR_S) * unit < value < (now + _YEAR_S) * unit for unit in (1, 10**9))


def _is_uptime(value: Time) -> bool:
    """Return whether a value may come from `time.monotonic` or `time.perf_counter`, or be a deadline made from them."""
    unit = 1 if isinstance(value, float) else 10**9
    return not isinstance(value, datetime) and _LEAST_UPTIME_S * unit < value < (time.monotonic() + _YEAR_S) * unit


def _numbers(values: Mapping[str, Any]) -> Times:
    return {path: one for path, one in values.items() if issubclass(type(one), Time)}  # a dead proxy has no class


def times_among(values: Mapping[str, object]) -> Times:
    """Return those of some values that may be times."""
    found = ((path, one) for path, one in _numbers(values).items() if _is_date(one) or _is_uptime(one))
    return dict(islice(found, _MOST))


def stale(first: Times, fresh: Mapping[str, object], restored: Mapping[str, object], *, is_repeated: bool) -> list[str]:
    """Return the paths of the times that a checkpoint has brought back.

    Parameters
    ----------
    first
        What may be times at the start of the loop, in the run that wrote the checkpoint.
    fresh, restored
        The values at the start of the loop in this run, and after the checkpoint was restored.
    is_repeated
        Whether the code before the loop has read the time of its first run again (`recording`). Then a time has the
        same value in both runs. Otherwise such a value is a constant.
    """
    fresh, restored = _numbers(fresh), _numbers(restored)
    moved = [path for path, one in first.items() if fresh.get(path) not in (one, restored.get(path))]
    dates = [path for path, one in times_among(fresh).items() if is_repeated and _is_date(one)]
    return [path for path in dict.fromkeys(moved + dates) if path in restored]
