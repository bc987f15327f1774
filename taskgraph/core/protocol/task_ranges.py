"""Run-length encoding for data that has one entry per task.

A job may have many thousands of tasks, but consecutive tasks usually have the same ranks, sizes and snapshots. Handling
them as ranges keeps the values in etcd small, and recoveries fast.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, groupby, pairwise, repeat
from typing import TypeVar

from taskgraph.ids import TaskId

_Value = TypeVar("_Value")


def runs(values: Iterable[_Value]) -> list[tuple[range, _Value]]:
    """Return each run of equal consecutive values, as the range of its indices and the value."""
    found = []
    end = 0
    for value, same in groupby(values):
        start, end = end, end + len(list(same))
        found.append((range(start, end), value))
    return found


def spread(counted: Iterable[tuple[int, _Value]]) -> tuple[_Value, ...]:
    """Expand (count, value) pairs into a flat tuple. This is the inverse of `counted`."""
    return tuple(chain.from_iterable(repeat(value, count) for count, value in counted))


def counted(values: Iterable[_Value]) -> list[tuple[int, _Value]]:
    """Encode `values` as (count, value) pairs, one for each run of equal values."""
    return [(len(indices), value) for indices, value in runs(values)]


def to_ranges(tasks: Sequence[TaskId]) -> list[range]:
    """Compress a sorted sequence of task ids into ranges of consecutive ids."""
    if not tasks:
        return []
    starts = [0, *(at for at, (one, other) in enumerate(pairwise(tasks), 1) if other != one + 1), len(tasks)]
    return [range(tasks[start], tasks[end - 1] + 1) for start, end in pairwise(starts)]


def tasks_of(ranges: Iterable[range]) -> tuple[TaskId, ...]:
    """Expand ranges into a flat tuple of task ids."""
    return tuple(chain.from_iterable(ranges))
