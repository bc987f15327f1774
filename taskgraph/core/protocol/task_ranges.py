"""Ranges of neighboring tasks. There may be many thousand tasks, but most of them do not differ from the next one."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from itertools import chain, groupby, pairwise, repeat
from typing import TypeVar

from taskgraph.ids import TaskId

_Value = TypeVar("_Value")


def runs(values: Iterable[_Value]) -> list[tuple[range, _Value]]:
    """Return each run of equal values, with its indices."""
    found = []
    end = 0
    for value, same in groupby(values):
        start, end = end, end + len(list(same))
        found.append((range(start, end), value))
    return found


def spread(counted: Iterable[tuple[int, _Value]]) -> tuple[_Value, ...]:
    """Return each value as often as its number says."""
    return tuple(chain.from_iterable(repeat(value, count) for count, value in counted))


def counted(values: Iterable[_Value]) -> list[tuple[int, _Value]]:
    """Return the length and the value of each run, as `spread` takes them."""
    return [(len(indices), value) for indices, value in runs(values)]


def to_ranges(tasks: Sequence[TaskId]) -> list[range]:
    """Return ascending tasks as ranges."""
    if not tasks:
        return []
    starts = [0, *(at for at, (one, other) in enumerate(pairwise(tasks), 1) if other != one + 1), len(tasks)]
    return [range(tasks[start], tasks[end - 1] + 1) for start, end in pairwise(starts)]


def tasks_of(ranges: Iterable[range]) -> tuple[TaskId, ...]:
    """Return the tasks of ranges."""
    return tuple(chain.from_iterable(ranges))
