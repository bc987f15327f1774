"""Find all objects that the variables outside of a function lead to, and that may change."""

from __future__ import annotations

import types
from collections.abc import Callable, Container, Mapping
from typing import NamedTuple

from taskgraph.state.attributes import ATOMS
from taskgraph.state.globals import Globals
from taskgraph.state.kind import Kind
from taskgraph.state.walk import STATE, Objects, Rules, walk

_PRIVATE = Rules(is_outside=True, refuses=False)


def reach_private(roots: Mapping[str, object], known: Container[object] = ()) -> Objects:
    """Yield all objects outside of a function of which each task shall have its own content."""
    return walk(roots, _PRIVATE, known=known)


def reach_data(roots: Mapping[str, object], known: Container[object]) -> Objects:
    """Do the same for objects of a library, but follow only containers, arrays and generators of random numbers."""
    return walk(roots, _PRIVATE._replace(only_data=True), known=known)


class Reached(NamedTuple):
    """The objects that global variables lead to, and how each is restored, by path. Text is among them too."""

    objects: dict[str, object]
    kinds: dict[str, Kind]


def reached_by(used: Globals, find: Callable[[Mapping[str, object]], Objects]) -> Reached:
    """Return the objects that some global variables lead to, given how to find them."""
    roots = used.values()
    objects = {
        path: value for path, value in roots.items() if not issubclass(type(value), ATOMS) or _is_known_by_id(value)
    }
    kinds = {}
    for path, value, kind in find(roots):
        if STATE not in path:  # it is made when it is asked for
            objects[path], kinds[path] = value, kind
    return Reached(objects, kinds)


def reach_all(
    used: Globals,
    modules: list[types.ModuleType],
    find: Callable[[Mapping[str, object]], Objects],
    *,
    is_whole: bool = False,
) -> Reached:
    """Return all objects that the functions of the program use, and add these functions to `used`.

    Parameters
    ----------
    modules
        The modules that the program holds as values. The walk adds others.
    find
        `reach_outside` or `reach_private`.
    is_whole
        Whether all that a module contains counts. A function may find it by a text, as in ``getattr(module, name)``.
    """
    reached, size = Reached({}, {}), (0, 0)
    while True:
        for one in list(used.modules.values()) if is_whole else ():
            used.add_module(one)
        used.add_functions([*modules, *reached.objects.values()])
        if size == (size := (len(used.shared), len(used.modules))):
            return reached
        reached = reached_by(used, find)


def _is_known_by_id(value: object) -> bool:
    return isinstance(value, str) or (type(value) is float and value != value)
