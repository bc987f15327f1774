"""Keep what functions with a `functools.cache` have returned, if they would return something else after a restart.

A cached method may have computed its result from attributes that are different now, such as the energy at the start.
"""

from __future__ import annotations

import functools
import gc
import types
from collections.abc import Container, Iterable, Mapping
from typing import Any, NamedTuple

from taskgraph._native.state.interpreter import remember
from taskgraph.core.protocol.paths import differing
from taskgraph.core.system.origin import is_of_program
from taskgraph.state.attributes import ATOMS
from taskgraph.state.cpython.flow import assigned
from taskgraph.state.cpython.internal import Internal
from taskgraph.state.digest import Prints, fingerprint
from taskgraph.state.kind import Kind


class Result(NamedTuple):
    """What a cached function has returned, given by its path."""

    path: str
    arguments: tuple[Any, ...]
    keywords: dict[str, Any]
    result: Any


def cached_functions(variables: Mapping[str, object], classes: Mapping[str, type]) -> dict[str, Any]:
    """Return the functions with a cache among variables and methods, by path."""
    methods = {f"{path}.{name}": one for path, cls in classes.items() for name, one in vars(cls).items()}
    both = {**variables, **methods}
    return {path: one for path, one in both.items() if isinstance(one, functools._lru_cache_wrapper)}


def uses_variables_around(function: Any) -> bool:
    """Return whether a function with a cache sees variables of the function that has made it, and that may change."""
    inner = function.__wrapped__
    if not isinstance(inner, types.FunctionType) or not is_of_program(inner.__module__):
        return False
    cells = [one.cell_contents for one in inner.__closure__ or () if one != types.CellType()]
    return bool(assigned(inner.__code__)) or any(
        one is not function and not issubclass(type(one), ATOMS) for one in cells
    )


def results_for(functions: Mapping[str, Any], objects: Container[int] | None) -> list[Result]:
    """Return all results for arguments among which is one of some objects, given by their ids. None: all results."""
    return [
        Result(path, *_arguments(key), result)
        for path, function in functions.items()
        if not function.cache_parameters()["typed"]
        for key, result in entries(function)
        if objects is None
        or (isinstance(key, tuple) and any(id(one) in objects and not issubclass(type(one), ATOMS) for one in key))
    ]


def restore_results(functions: Mapping[str, Any], results: Iterable[Result]) -> None:
    """Let the functions remember these results again."""
    for path, arguments, keywords, result in results:
        if path in functions:
            CACHES.require()
            remember(functions[path], arguments, keywords, result)


def entries(function: Any) -> Iterable[tuple[Any, Any]]:
    """Return a key for each call that a function remembers, and its result. The first is the first to be forgotten."""
    CACHES.require()
    return _entries(function)


def _entries(function: Any) -> Iterable[tuple[Any, Any]]:
    referred = gc.get_referents(function)
    cache: dict[Any, Any] = next(one for one in referred if type(one) is dict and one is not vars(function))
    if function.cache_parameters()["maxsize"] is None:
        return list(cache.items())
    link = type(next(iter(cache.values()), None))  # it refers to each key, its result, and the type of the link
    places = [at for at, one in enumerate(referred) if one is link][: len(cache)]
    return [(referred[at - 2], referred[at - 1]) for at in places]


def _reads_and_fills() -> bool:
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
    """Return the arguments of a call. A single number or text is the key itself.

    In a longer key, a plain `object` stands before the names and values of keywords. A typed key ends with the types.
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
    """A function with a cache whose results depend on the task."""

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
    """What cached functions have returned to the tasks of a process, which share it.

    New results may come at any time, but none may change.

    Parameters
    ----------
    shared
        The objects outside of functions, by path.
    own
        Tells which functions have a cache for each task.
    """

    def __init__(self, shared: Mapping[str, object], own: Container[object]) -> None:
        self._functions = {path: one for path, one in cached_functions(shared, {}).items() if one not in own}
        self._seen: dict[int, tuple[object, Prints]] = {}  # keeps the results alive, so that no id is used twice
        self.changed()

    def results(self) -> list[tuple[str, object]]:
        """Return all results, each with the path of its function."""
        return [(f"{path}(...)", result) for path, one in self._functions.items() for _, result in entries(one)]

    def changed(self) -> list[str]:
        """Return which results have changed since the last call."""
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
