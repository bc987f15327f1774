"""Name what has changed within libraries although the search has not found it.

The search reads only a part of a library, and misses what code does through a helper. This looks at all that the
modules of a library lead to. That is slow, so it is done twice in a job: at the end, and at an early boundary. By then
the library has filled most of its caches.
"""

from __future__ import annotations

import collections
import functools
import itertools
import queue
import random
import sys
import types
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from taskgraph._native.atoms import checksum_of_atoms
from taskgraph.loop.process.libraries.search import NO_STATE, package_of
from taskgraph.loop.state.attributes import attributes_of, dict_of
from taskgraph.loop.state.cached_results import entries
from taskgraph.loop.state.digest import checksum

MOST_OBJECTS = 200_000
"""So many objects are looked at, first those that are nearest to a module."""
_MOST_FOLLOWED = 100
"""The items of a larger container are not looked into. It is a table of constants."""

_Parts = Mapping[Any, object]
_PLAIN = frozenset({int, float, complex, str, bytes, bool, type(None)})


class Unkept:
    """What some packages contain when this is made.

    Parameters
    ----------
    known
        The objects of which each task has its own content.
    is_kept
        Tells whether each task has its own value of an attribute, given the object and the name.
    """

    def __init__(
        self, packages: Container[str], known: Container[object], is_kept: Callable[[object, str], bool]
    ) -> None:
        self._packages, self._is_kept = packages, is_kept
        self._first: list[tuple[str, object, _Parts]] = []
        modules = [(name, one) for name, one in list(sys.modules.items()) if package_of(name) in packages]
        todo = collections.deque[tuple[str, object, bool]]((name, one, False) for name, one in modules)
        seen: dict[int, object] = {id(one): one for _, one in modules}
        while todo and len(seen) - len(todo) < MOST_OBJECTS:
            path, value, is_in_cache = todo.popleft()
            parts = None if value in known else self._parts_of(value)
            if parts is None:
                continue
            if not is_in_cache or type(value) in _GENERATORS:
                self._first.append((path, value, parts))
            for key, part in parts.items() if _has_names(value) or len(parts) <= _MOST_FOLLOWED else ():
                if (
                    type(part) not in _PLAIN
                    and id(part) not in seen
                    and not (_has_names(value) and is_kept(value, key))
                ):
                    seen[id(part)] = part
                    todo.append((_path(path, value, key), part, is_in_cache or not self._counts(value, key)))

    def changed(self) -> Iterator[str]:
        """Yield the paths of what is different now."""
        for path, value, before in self._first:
            now = self._parts_of(value) or {}
            keys = [key for key in {**before, **now} if _has_changed(before, now, key) and self._counts(value, key)]
            if _has_names(value):
                yield from (f"{path}.{key}" for key in keys)
            elif keys:
                yield path

    def _counts(self, owner: object, key: Any) -> bool:
        return not _has_names(owner) or not (NO_STATE.search(str(key)) or self._is_kept(owner, key))

    def _parts_of(self, value: Any) -> _Parts | None:
        """Return what an object contains. None: it cannot change, or belongs to another package."""
        cls = type(value)
        if issubclass(cls, dict):
            return dict.copy(value)
        if cls in (list, tuple, collections.deque):
            return dict(enumerate(value))
        if cls is set:
            return dict.fromkeys(value)
        if cls in _HIDDEN:
            return dict(enumerate(_HIDDEN[cls](value)))
        owner = value if issubclass(cls, type) else cls
        module = dict_of(value).get("__name__") if cls is types.ModuleType else owner.__module__
        if package_of(module) not in self._packages:
            return None
        return dict(vars(value)) if issubclass(cls, type) else attributes_of(value)


def _singletons(function: Any) -> list[object]:
    """Return what a function with a cache has returned for a call without arguments."""
    return [result for key, result in entries(function) if key == ()]


_HIDDEN: dict[type, Callable[[Any], Iterable[object]]] = {
    np.ndarray: lambda array: [checksum(array) if array.nbytes < 1 << 20 and not array.dtype.hasobject else 0],
    np.random.Generator: lambda generator: [checksum(generator.bit_generator.state)],
    np.random.RandomState: lambda generator: [checksum(generator.get_state()[1]), generator.get_state()[2]],
    random.Random: lambda generator: [hash(generator.getstate()[1])],
    itertools.count: lambda count: [repr(count)],
    types.GeneratorType: lambda generator: list(getattr(generator.gi_frame, "f_locals", {}).values()),
    queue.Queue: lambda items: list(items.queue),
    functools._lru_cache_wrapper: _singletons,
}
"""Types whose state lies elsewhere than in attributes, and how to read it."""

_GENERATORS = np.random.Generator, np.random.RandomState, random.Random
"""These count even within what a library calls a cache."""


def _has_names(value: object) -> bool:
    return not issubclass(type(value), (dict, list, tuple, set, collections.deque, *_HIDDEN))


def _path(path: str, owner: object, key: object) -> str:
    return f"{path}.{key}" if _has_names(owner) else f"{path}[{key!r}]" if type(key) in _PLAIN else f"{path}[...]"


def _has_changed(before: _Parts, now: _Parts, key: object) -> bool:
    """Return whether an item is another one. Modules, classes and functions do not count: imports add them."""
    one, other = before.get(key, ...), now.get(key, ...)
    if one is other or callable(other) or issubclass(type(other), types.ModuleType):
        return False
    first, second = (checksum_of_atoms((value,)) or checksum_of_atoms(value) for value in (one, other))
    return not first or first != second
