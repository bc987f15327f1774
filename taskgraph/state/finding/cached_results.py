"""Save the results in a `functools.cache` if recomputing them after a restart could give different values.

A cached method may have computed its result from attributes that have changed since, such as a simulation's initial
energy. Such a result is part of the state. `functools` offers no access to the entries of a cache, so this module reads
them through the garbage collector. A self-test (`CACHES`) runs before the first use.
"""

from __future__ import annotations

import functools
import gc
import types
from collections.abc import Container, Iterable, Mapping
from typing import Any

from taskgraph._native.state.interpreter import remember
from taskgraph.core.protocol.paths import differing
from taskgraph.core.system.origin import is_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.state.cpython.flow import assigned
from taskgraph.state.cpython.internal import Internal
from taskgraph.state.finding.digest import Prints, fingerprint
from taskgraph.state.registry.attributes import ATOMS
from taskgraph.state.registry.kind import Kind


class Result(NamedTuple):
    """One entry of a cache: the path of the cached function, the arguments of the call, and its result."""

    path: str
    arguments: tuple[Any, ...]
    keywords: dict[str, Any]
    result: Any


def cached_functions(variables: Mapping[str, object], classes: Mapping[str, type]) -> dict[str, Any]:
    """Return the cached functions among `variables` and among the methods of `classes`, by path."""
    methods = {f"{path}.{name}": one for path, cls in classes.items() for name, one in vars(cls).items()}
    both = {**variables, **methods}
    return {path: one for path, one in both.items() if isinstance(one, functools._lru_cache_wrapper)}


def uses_variables_around(function: Any) -> bool:
    """Return whether a cached function of the program is a closure over variables that may change."""
    inner = function.__wrapped__
    if not isinstance(inner, types.FunctionType) or not is_of_program(inner.__module__):
        return False
    cells = [one.cell_contents for one in inner.__closure__ or () if one != types.CellType()]
    return bool(assigned(inner.__code__)) or any(
        one is not function and not issubclass(type(one), ATOMS) for one in cells
    )


def results_for(functions: Mapping[str, Any], objects: Container[int] | None) -> list[Result]:
    """Return the cache entries whose arguments include an object with an id in `objects`, or all if that is None.

    Caches with ``typed=True`` are skipped.
    """
    return [
        Result(path, *_arguments(key), result)
        for path, function in functions.items()
        if not function.cache_parameters()["typed"]
        for key, result in entries(function)
        if objects is None
        or (isinstance(key, tuple) and any(id(one) in objects and not issubclass(type(one), ATOMS) for one in key))
    ]


def restore_results(functions: Mapping[str, Any], results: Iterable[Result]) -> None:
    """Put saved entries back into the caches of `functions`."""
    for path, arguments, keywords, result in results:
        if path in functions:
            CACHES.require()
            remember(functions[path], arguments, keywords, result)


def entries(function: Any) -> Iterable[tuple[Any, Any]]:
    """Return the key and the result of each entry of a function's cache, starting with the next one to be evicted."""
    CACHES.require()
    return _entries(function)


def _entries(function: Any) -> Iterable[tuple[Any, Any]]:
    referred = gc.get_referents(function)
    cache: dict[Any, Any] = next(one for one in referred if type(one) is dict and one is not vars(function))
    if function.cache_parameters()["maxsize"] is None:
        return list(cache.items())
    # A bounded cache stores its entries in a linked list. For each link, `referred` contains the key, the result and
    # the link's type, in this order.
    link = type(next(iter(cache.values()), None))
    places = [at for at, one in enumerate(referred) if one is link][: len(cache)]
    return [(referred[at - 2], referred[at - 1]) for at in places]


def _reads_and_fills() -> bool:
    """Return whether reading and inserting cache entries works on this version of Python."""
    for size in None, 2:
        cached = functools.lru_cache(size)(lambda *_, **__: "computed")
        remember(cached, (1, 2), {"key": 3}, "remembered")
        cached(4)
        found = [(*_arguments(key), result) for key, result in _entries(cached)]
        if found != [((1, 2), {"key": 3}, "remembered"), ((4,), {}, "computed")]:
            return False
    return True


CACHES = Internal("keep the results of a functools.cache", "keep them in a dictionary", _reads_and_fills)


def _arguments(key: Any, *, is_typed: bool = False) -> tuple[tuple[Any, ...], dict[str, Any]]:
    """Return the positional and keyword arguments of a call, given its cache key.

    If the only argument is an integer or a string, the key is that argument. Otherwise the key is a tuple: the
    positional arguments, and then, if there are keyword arguments, a plain `object` as a separator and their names and
    values. With ``typed=True``, the tuple ends with the types of all arguments.
    """
    if not isinstance(key, tuple):
        return (key,), {}
    mark = next((at for at, one in enumerate(key) if type(one) is object), None)
    if mark is None:
        return (key[: len(key) // 2] if is_typed else key), {}
    rest = key[mark + 1 :]
    if is_typed:
        rest = rest[: 2 * (len(rest) - mark) // 3]
    return key[:mark], dict(zip(rest[::2], rest[1::2], strict=True))


class _OwnCache(Kind):
    """The kind of a cached function whose results depend on the task, so that each task needs its own entries."""

    levels = 4

    def content(self, value: Any) -> Any:
        is_typed = value.cache_parameters()["typed"]
        return [(*_arguments(key, is_typed=is_typed), result) for key, result in entries(value)]

    def fill(self, value: Any, content: Any) -> None:
        CACHES.require()
        value.cache_clear()
        for arguments, keywords, result in content:
            remember(value, arguments, keywords, result)


OWN_CACHE = _OwnCache()


class CachedObjects:
    """Detects changes to cached results that all tasks of a process share.

    A cache may gain entries at any time, but no task may modify an object that a cache has returned.

    Parameters
    ----------
    shared
        The module-level objects, by path. The cached functions among them are watched.
    own
        The functions for which each task has its own cache. These are not watched.
    """

    def __init__(self, shared: Mapping[str, object], own: Container[object]) -> None:
        self._functions = {path: one for path, one in cached_functions(shared, {}).items() if one not in own}
        self._seen: dict[int, tuple[object, Prints]] = {}  # keeps the results alive, so that no id is used twice
        self.changed()

    def results(self) -> list[tuple[str, object]]:
        """Return all results, each with the path of its function."""
        return [(f"{path}(...)", result) for path, one in self._functions.items() for _, result in entries(one)]

    def changed(self) -> list[str]:
        """Return the paths of the results, or of their parts, that have changed since the last call."""
        if not self._functions:
            return []
        found: list[str] = []
        seen: dict[int, tuple[object, Prints]] = {}
        for path, result in self.results():
            if not issubclass(type(result), ATOMS):
                prints = fingerprint({path: result}, (), shared=True)
                found += differing(self._seen.get(id(result), (result, prints))[1], prints)
                seen[id(result)] = result, prints
        self._seen = seen
        return found
