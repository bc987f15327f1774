"""Save in bulk the rows that a long list has when its loop begins.

A *row* is a plain dictionary in a list. One that exists before the loop is restored in place, so a snapshot has its
content under its path, and the list refers to it by that path. Doing this row by row takes twenty times as long as
pickling the list. So consecutive rows are stored together, and become single entries again when they are loaded.
"""

from __future__ import annotations

import itertools
import operator
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

from taskgraph.data_classes import NamedTuple
from taskgraph.state.finding.walk import MANY
from taskgraph.state.objects.kinds import DICT, SEQUENCE
from taskgraph.state.registry.kind import Kind

Part = list[Any] | tuple[str, int, int] | tuple[str, int, list[dict[Any, Any]]]
"""A section of a `Spliced`.

- A list stands for its items.
- The path of a list, a start and a stop stand for the rows that it had there when the loop began.
- The path, a start and copies of these rows stand for the path and the content of each.
"""

_OBJECT = operator.itemgetter(0)


class Spliced:
    """A list that is pickled as its `Part` objects, which `items_of` expands."""

    def __init__(self, parts: list[Part]) -> None:
        self.parts = parts


def items_of(part: Part, find: Callable[[str], object]) -> Iterable[Any]:
    """Return the items that a part stands for. `find` returns the object at a path."""
    if isinstance(part, list):
        return part
    path, start, rows = part
    if isinstance(rows, int):
        return map(find, _paths(path, range(start, rows)))
    return zip(_paths(path, range(start, start + len(rows))), map(DICT.content, rows), strict=True)


class Rows(NamedTuple):
    """Consecutive rows: the path of their list, the position of the first, and the entry and the path of each."""

    path: str
    start: int
    entries: list[Sequence[Any]]
    paths: list[str]

    def copied(self) -> list[dict[Any, Any]] | None:
        """Return a copy of each row. None: a key is an object, which may have no hash yet while it is unpickled."""
        copies = list(map(dict.copy, map(_OBJECT, self.entries)))
        return copies if all(type(key) in (str, int) for key in set[Any]().union(*copies)) else None


def first_rows(found: Mapping[str, tuple[Any, Kind]]) -> Iterator[Rows]:
    """Yield each long sequence of rows among the objects that are restored in place, which are given by path."""
    for path, (items, kind) in found.items():
        if kind is not SEQUENCE or type(items) is not list or len(items) < MANY or dict not in map(type, items):
            continue
        paths, start = list(_paths(path, range(len(items)))), 0
        at_paths = (found.get(one, (None, None)) for one in paths)
        are_rows = [
            type(one) is dict and one is row and of is DICT for one, (row, of) in zip(items, at_paths, strict=False)
        ]
        for is_row, alike in itertools.groupby(are_rows):
            stop = start + len(list(alike))
            if is_row and stop - start >= MANY:
                yield Rows(path, start, [found[one] for one in paths[start:stop]], paths[start:stop])
            start = stop


def in_parts(items: list[Any], sequences: Iterable[Rows]) -> list[Part]:
    """Split a list around those of its first rows that are still in their places."""
    parts: list[Part] = []
    end = 0
    for path, start, entries, _ in sequences:
        stop, rows = start + len(entries), map(_OBJECT, entries)
        if stop <= len(items) and all(map(operator.is_, rows, items[start:stop])):
            parts += items[end:start], (path, start, stop)
            end = stop
    return [*parts, items[end:]]


def _paths(path: str, positions: range) -> Iterator[str]:
    return (f"{path}[{at}]" for at in positions)
