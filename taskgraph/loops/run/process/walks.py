"""Find all mutable objects that are reachable from the variables outside a function.

Two searches depend on each other. `Globals` finds the variables that functions use, and a walk finds the objects
reachable from those variables. The objects may include further functions, so `reach_all` repeats both searches until
they find nothing new.
"""

from __future__ import annotations

import types
from collections.abc import Callable, Container, Mapping

from taskgraph.data_classes import NamedTuple
from taskgraph.state.finding.walk import STATE, Objects, Rules, walk
from taskgraph.state.registry.attributes import ATOMS
from taskgraph.state.registry.kind import Kind
from taskgraph.state.source.globals import Globals

_PRIVATE = Rules(is_outside=True, refuses=False)


def reach_private(roots: Mapping[str, object], known: Container[object] = ()) -> Objects:
    """Yield the objects reachable from `roots`, for `PrivateValues.add`. Skip `known` and unsavable objects."""
    return walk(roots, _PRIVATE, known=known)


def reach_data(roots: Mapping[str, object], known: Container[object]) -> Objects:
    """Like `reach_private`, for a library's variables: follow only containers, arrays and random number generators."""
    return walk(roots, _PRIVATE._replace(only_data=True), known=known)


class Reached(NamedTuple):
    """The objects reachable from global variables, and the kinds that restore them, by path.

    `objects` also includes the variables that hold a string or a NaN. These have no kind.
    """

    objects: dict[str, object]
    kinds: dict[str, Kind]


def reached_by(used: Globals, find: Callable[[Mapping[str, object]], Objects]) -> Reached:
    """Return the objects that the walk `find` reaches from the global variables in `used`."""
    roots = used.values()
    objects = {
        path: value for path, value in roots.items() if not issubclass(type(value), ATOMS) or _is_known_by_id(value)
    }
    kinds = {}
    for path, value, kind in find(roots):
        if STATE not in path:  # the result of `__getstate__` is a temporary object, created anew by each call
            objects[path], kinds[path] = value, kind
    return Reached(objects, kinds)


def reach_all(
    used: Globals,
    modules: list[types.ModuleType],
    find: Callable[[Mapping[str, object]], Objects],
    *,
    is_whole: bool = False,
) -> Reached:
    """Return all objects that the program's functions use, and add the functions found among the objects to `used`.

    Parameters
    ----------
    modules
        The modules that the program holds as values, for example in an attribute. `find` may append more.
    find
        The walk to use: `reach_outside` or `reach_private`.
    is_whole
        Whether to include every variable of each module, and not only the variables that the code names. A function may
        look a variable up by a string, as in ``getattr(module, name)``.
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
    """Return whether `value` is a string or a NaN. A program may compare these with ``is``, so identity matters."""
    return isinstance(value, str) or (type(value) is float and value != value)
