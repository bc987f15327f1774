"""Compare the times of files with the clock, although a file system may round them down to whole seconds.

Lustre and BeeGFS do. A *stamp* is such a time, in nanoseconds. One without a fraction is taken to be rounded.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterable
from contextlib import suppress

_SECOND_NS = 10**9
_CLOCK_OF_FILES = 5
"""Linux's CLOCK_REALTIME_COARSE, which stamps files and lags by up to 4 ms. The `time` module has no name for it."""
_LSTAT = os.lstat  # `taskgraph.run` replaces it


def latest(stamp: int) -> int:
    """Return the latest time at which a change may have received `stamp`."""
    return stamp if stamp % _SECOND_NS else stamp + _SECOND_NS - 1


def is_ambiguous(stamp: int) -> bool:
    """Return whether `stamp` is rounded, and so recent that another change to the file could receive it too."""
    return latest(stamp) > max(stamp, _now())


def wait_until_distinct(stamps: Iterable[int]) -> None:
    """Wait, for a second at most, until any further change to some files will alter their `stamps`."""
    if ends := [latest(stamp) for stamp in stamps if is_ambiguous(stamp)]:
        wait_past(min(max(ends), _now() + _SECOND_NS))  # the clock of a server may be ahead of ours


def wait_until_later(time_ns: int, path: str | bytes) -> None:
    """Wait until a file that is created or changed at `path` receives a later stamp than the past time `time_ns`."""
    end_of_second = latest(time_ns - time_ns % _SECOND_NS)
    if _now() <= end_of_second:
        wait_past(end_of_second if _has_whole_seconds(os.path.abspath(path)) else time_ns)


def _has_whole_seconds(path: str | bytes) -> bool:
    with suppress(OSError, ValueError):
        return _LSTAT(path).st_ctime_ns % _SECOND_NS == 0  # unlike the mtime, no program can set it
    return (parent := os.path.dirname(path)) != path and _has_whole_seconds(parent)


def _now() -> int:
    return time.clock_gettime_ns(_CLOCK_OF_FILES)


def wait_past(time_ns: int) -> None:
    """Wait until the clock by which this host stamps files has passed `time_ns`."""
    while (left_ns := time_ns - _now()) >= 0:
        time.sleep(max(left_ns / _SECOND_NS - 0.005, 0.0002))
