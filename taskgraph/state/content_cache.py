"""Cache the digests of data, so that a process reads the data once even if many of its tasks refer to it.

`taskgraph.state.contents.ContentReader` uses this cache. It holds results for single objects, and results for *walks*,
which cover an object and everything reachable from it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Hashable, Iterable
from typing import Any, NamedTuple, TypeVar

_Result = TypeVar("_Result")

Seen = dict[int, tuple[object, int]]
"""The objects that a reader has visited, each with its digest, by id. They stay alive, so that no id is reused."""

_MOST_WALKS = 32
"""The number of walks to keep, which is limited because each one holds a table of all its objects.

Tasks that share data are read one after another, so the most recently used walks suffice.
"""


class Walk(NamedTuple):
    """The result of reading `root` and everything reachable from it, independently of any objects read earlier."""

    root: object
    result: Any
    seen: Seen

    def avoids(self, tables: Iterable[Collection[int]]) -> bool:
        """Return True if the walk has visited no object whose id is in one of `tables`."""
        return all(self.seen.keys().isdisjoint(ids.keys() if isinstance(ids, dict) else ids) for ids in tables)


class Cache:
    """Results by the identity of the object that was read. The cache is valid only until one of its objects changes."""

    def __init__(self) -> None:
        self._results: dict[tuple[int, Hashable], tuple[object, Any]] = {}
        self._walks: dict[tuple[int, Hashable], Walk] = {}
        self.without_noise: Cache | None = None
        """The cache for readers that skip noise (see `ContentReader`). None: no reader has met any."""
        self.unreadable: list[type] = []
        """The class of each object that a reader has met, and whose changes its digest would not show."""

    def has(self, value: object, how: Hashable) -> bool:
        """Return True if `once` has a cached result for `value` and `how`."""
        return (id(value), how) in self._results

    def once(self, value: Any, how: Hashable, read: Callable[[Any], _Result]) -> _Result:
        """Return ``read(value)``, computed once per `value` and `how`. The key `how` distinguishes ways of reading."""
        key = id(value), how
        if key not in self._results:
            self._results[key] = value, read(value)
        result: _Result = self._results[key][1]
        return result

    def walk(self, root: object, how: Hashable) -> Walk | None:
        """Return the cached walk from `root`, and mark it as recently used. Return None if there is none."""
        if (found := self._walks.pop((id(root), how), None)) is not None:
            self._walks[id(root), how] = found
        return found

    def add_walk(self, walk: Walk, how: Hashable) -> None:
        """Cache a walk, and evict the least recently used one if there are too many."""
        self._walks[id(walk.root), how] = walk
        if len(self._walks) > _MOST_WALKS:
            del self._walks[next(iter(self._walks))]
