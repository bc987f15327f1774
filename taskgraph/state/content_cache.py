"""Remember what has been read of some data, so that a process reads it once however many of its tasks refer to it."""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable
from typing import Any, NamedTuple, TypeVar

_Result = TypeVar("_Result")

Seen = dict[int, tuple[object, int]]
"""The objects that a reader has met, by id, each with its digest. They stay alive, so that no id is used twice."""

_MOST_WALKS = 32
"""Each walk holds a table of its objects. Tasks that share data come one after another, so the newest ones suffice."""


class Walk(NamedTuple):
    """What a reader has found in `root` and in all that it leads to, without regard to any other object."""

    root: object
    result: Any
    seen: Seen

    def avoids(self, tables: Iterable[Collection[int]]) -> bool:
        """Return True if the walk has met none of the ids in some tables."""
        return all(self.seen.keys().isdisjoint(ids.keys() if isinstance(ids, dict) else ids) for ids in tables)


class Cache:
    """Results by the identity of an object. They are valid until any of these objects changes."""

    def __init__(self) -> None:
        self._results: dict[tuple[int, Hashable], tuple[object, Any]] = {}
        self._walks: dict[tuple[int, Hashable], Walk] = {}

    def has(self, value: object, how: Hashable) -> bool:
        """Return True if `once` has a result."""
        return (id(value), how) in self._results

    def once(self, value: Any, how: Hashable, read: Callable[[Any], _Result]) -> _Result:
        """Return ``read(value)``, which is called only once for each value and each way `how` to read it."""
        key = id(value), how
        if key not in self._results:
            self._results[key] = value, read(value)
        result: _Result = self._results[key][1]
        return result

    def walk(self, root: object, how: Hashable) -> Walk | None:
        """Return the walk that `add_walk` was given, if it is still known."""
        if (found := self._walks.pop((id(root), how), None)) is not None:
            self._walks[id(root), how] = found
        return found

    def add_walk(self, walk: Walk, how: Hashable) -> None:
        """Remember a walk."""
        self._walks[id(walk.root), how] = walk
        if len(self._walks) > _MOST_WALKS:
            del self._walks[next(iter(self._walks))]
