"""Find all objects that the variables outside of a function lead to, and that may change."""

from __future__ import annotations

import types
from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple

from taskgraph._native.atoms import checksum_of_atoms
from taskgraph.loop.process.globals import Globals
from taskgraph.loop.state.adapter import SCRATCH_OBJECTS, adapter_of
from taskgraph.loop.state.attributes import ATOMS, attributes_of, builtin_type, lasting_attributes
from taskgraph.loop.state.files import is_standard_stream
from taskgraph.loop.state.iterators import ITERATOR, is_of_python
from taskgraph.loop.state.kind import Kind
from taskgraph.loop.state.kinds import AS_IT_IS, OBJECT, OPAQUE, REDUCED
from taskgraph.loop.state.walk import Objects, Unkeepable, Walk, refuse

STATE = ".__getstate__()"
"""Marks the state of an object with ``__setstate__`` in a path."""


def reach_outside(
    roots: Mapping[str, object],
    leave_out: tuple[type, ...] = (),
    modules: list[types.ModuleType] | None = None,
    known: Container[object] = (),
) -> Objects:
    """Yield all objects outside of a function that may change.

    The parameters are those of `reach`. What is in `known` is skipped too, with all that only it leads to.

    Raises
    ------
    Unkeepable
        An object could not be kept if it changed.
    """
    return _WalkOutside(leave_out, modules, known).over(roots)


def reach_private(roots: Mapping[str, object], known: Container[object] = ()) -> Objects:
    """Yield all objects outside of a function of which each task shall have its own content."""
    return _WalkPrivate(known=known).over(roots)


def reach_data(roots: Mapping[str, object], known: Container[object]) -> Objects:
    """Do the same for objects of a library, but follow only containers, arrays and generators of random numbers."""
    return _WalkData(known=known).over(roots)


class _WalkOutside(Walk):
    """Follows also the state of an object with ``__setstate__``, and the keys of a dictionary."""

    def __init__(
        self,
        leave_out: tuple[type, ...] = (),
        modules: list[types.ModuleType] | None = None,
        known: Container[object] = (),
    ) -> None:
        super().__init__(leave_out, modules)
        self._known = known

    def _is_left_out(self, path: str, value: object) -> bool:
        return value in self._known or super()._is_left_out(path, value)

    def _refuse(self, path: str, value: object) -> None:
        refuse(path, value)

    def _kind_at(self, path: str, value: object) -> Kind | None:
        if (outside := adapter_of(type(value)).outside) and id(value) not in SCRATCH_OBJECTS:
            return outside
        if is_standard_stream(value):
            return AS_IT_IS
        kind = super()._kind_at(path, value)
        if kind is None:
            return ITERATOR if is_of_python(value) else OPAQUE
        return OBJECT if kind is REDUCED and builtin_type(type(value)) is object else kind

    def _attributes_of(self, value: object) -> dict[str, object]:
        """Return the attributes of an object, without what it computes when it is read."""
        return lasting_attributes(value)

    def _parts_of(self, value: object, kind: Kind) -> list[tuple[str, object]]:
        parts = self._all_parts_of(value, kind)
        if isinstance(value, dict | set) and not kind.is_given:
            parts += _keys(value)
        if kind is REDUCED:
            parts.append((STATE, kind.content(value)))
        return parts

    def _end(self) -> None:
        """Addresses do not matter here."""


class _WalkPrivate(_WalkOutside):
    """Skips what cannot be kept."""

    def _is_left_out(self, path: str, value: object) -> bool:
        try:
            return super()._is_left_out(path, value)
        except Unkeepable:
            return True

    def _kind_at(self, path: str, value: object) -> Kind | None:
        try:
            return super()._kind_at(path, value)
        except Unkeepable:
            return None

    def _attributes_of(self, value: object) -> dict[str, object]:
        return attributes_of(value)


class _WalkData(_WalkPrivate):
    """From other objects a walk would soon come to the whole library."""

    def _parts_of(self, value: object, kind: Kind) -> list[tuple[str, object]]:
        return [part for part in self._all_parts_of(value, kind) if type(part[1]).__module__.startswith(_WITH_DATA)]

    def _is_left_out(self, path: str, value: object) -> bool:
        return callable(value) or isinstance(value, types.ModuleType) or super()._is_left_out(path, value)


_WITH_DATA = "builtins", "collections", "itertools", "numpy", "random", "types"


def _keys(container: Iterable[object]) -> list[tuple[str, object]]:
    """Return the objects among the elements of a set, or the keys of a dictionary, in the same order everywhere."""
    objects = [one for one in container if not (isinstance(one, ATOMS) or checksum_of_atoms((one,)))]
    if isinstance(container, set):
        objects.sort(key=_text_of)
    return [(f"{{#{at}}}", one) for at, one in enumerate(objects)]


def _text_of(value: object) -> str:
    plain = {name: one for name, one in attributes_of(value).items() if isinstance(one, ATOMS)}
    return f"{type(value).__qualname__} {plain}"


class Reached(NamedTuple):
    """The objects that global variables lead to, and how each is restored, by path. Text is among them too."""

    objects: dict[str, object]
    kinds: dict[str, Kind]


def reached_by(used: Globals, walk: Callable[[Mapping[str, object]], Objects]) -> Reached:
    """Return the objects that some global variables lead to, given how to find them."""
    roots = used.values()
    objects = {path: value for path, value in roots.items() if not isinstance(value, ATOMS) or _is_known_by_id(value)}
    kinds = {}
    for path, value, kind in walk(roots):
        if STATE not in path:  # it is made when it is asked for
            objects[path], kinds[path] = value, kind
    return Reached(objects, kinds)


def reach_all(
    used: Globals,
    modules: list[types.ModuleType],
    walk: Callable[[Mapping[str, object]], Objects],
    *,
    is_whole: bool = False,
) -> Reached:
    """Return all objects that the functions of the program use, and add these functions to `used`.

    Parameters
    ----------
    modules
        The modules that the program holds as values. The walk adds others.
    walk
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
        reached = reached_by(used, walk)


def _is_known_by_id(value: object) -> bool:
    return isinstance(value, str) or (type(value) is float and value != value)
