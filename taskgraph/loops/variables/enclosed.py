"""Find the state behind the objects that a walk does not enter.

A function of a library may hold state in its closure, such as an optimizer. An object with an adapter may have
attributes that the program has added, and that the adapter cannot know.

Rule 1: these objects are found after all others, so they change no path that a checkpoint has.
Rule 2: none of them is refused. One that cannot be saved stays as it is, and `Enclosed.changes` tells if steps use it.
"""

from __future__ import annotations

import collections
import sys
import types
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from functools import lru_cache
from typing import Any

from taskgraph.core.system.origin import is_of_library, is_of_program
from taskgraph.core.tasks.pickled_names import is_at_module_level
from taskgraph.data_classes import dataclass
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import attributes_assigned
from taskgraph.state.finding.entries import Slot, is_ours
from taskgraph.state.finding.walk import Among, Rules, Unkeepable, walk
from taskgraph.state.objects.kinds import OBJECT, OPAQUE, SCRATCH, can_be_pickled, kind_of
from taskgraph.state.probes.opaque import is_opaque
from taskgraph.state.registry.adapter import adapter_of, full_name, libraries, parts_saved_with, registered_by_program
from taskgraph.state.registry.attributes import ATOMS, dict_of, named
from taskgraph.state.registry.gaps import Gap
from taskgraph.state.registry.kind import Kind
from taskgraph.state.registry.remedies import how_to_register
from taskgraph.state.saving.pickling import pack
from taskgraph.state.saving.snapshot import Found


@dataclass(frozen=True, slots=True)
class _Added:
    """The attributes that the program adds to an object, given those that its code assigns anywhere."""

    owner: Any
    assigned: Container[str]

    def now(self) -> dict[str, object]:
        cls = type(self.owner)
        found = {name: one for name, one in dict_of(self.owner).items() if self._is_added(name, cls)}
        if all(issubclass(type(one), ATOMS) for one in found.values()):
            return found
        saved = set(map(id, parts_saved_with(self.owner)))
        return {name: one for name, one in found.items() if not _leads_to(one, saved) and not is_ours(one)}

    def _is_added(self, name: str, cls: type) -> bool:
        return (name in self.assigned and _is_unknown(cls, name)) or name in _of_subclasses(cls)


class _AddedKind(Kind):
    order = 4  # the adapter may build its object, and so assign the attributes anew

    def content(self, value: Any) -> Any:
        return value.now() or None

    def fill(self, value: Any, content: Any) -> None:
        dict_of(value.owner).update(content)


_ADDED = _AddedKind()


class Enclosed:
    """The objects that only closures of libraries and added attributes lead to.

    Parameters
    ----------
    found
        All other objects of the state.
    codes
        The code of the program.

    Attributes
    ----------
    found
        These objects.
    cells
        The variables of the closures.
    """

    def __init__(self, found: Found, codes: Iterable[types.CodeType]) -> None:
        self.found: Found = {}
        self._assigned = frozenset[str]().union(*map(_assigned_within, codes))
        self._ids = {id(value) for value, _ in found.values()}
        self.cells: list[Slot] = []
        self._added: dict[str, _Added] = {}
        self._unsaved: dict[str, int] = {}
        new = found
        while roots := dict(self._roots(new)):
            new = self._walk(roots)
            self.found |= new

    def _roots(self, found: Found) -> Iterator[tuple[str, object]]:
        for path, (value, kind) in found.items():
            if type(value) is types.FunctionType and _has_state(value):
                cells = zip(value.__code__.co_freevars, value.__closure__ or (), strict=True)
                slots = [Slot(f"{path} closure {name}", cell) for name, cell in cells if _holds_state(cell, value)]
                self.cells += slots
                yield from ((one.path, one.value) for one in slots)
            elif kind.is_given and _may_have_added(value, kind):
                yield from self._added_to(path, value)
                for at, part in enumerate(parts_saved_with(value)):
                    if id(part) not in self._ids:
                        yield from self._added_to(f"{path}(part {at})", part)

    def _added_to(self, path: str, owner: object) -> Iterator[tuple[str, object]]:
        if dict_of(owner):
            added = self._added[path] = _Added(owner, self._assigned)
            self.found[f"{path}.__dict__"] = added, _ADDED
            yield from ((path + label, one) for label, one in named(added.now()))

    def _walk(self, roots: Mapping[str, object]) -> Found:
        new: Found = {}
        with suppress(Unkeepable):  # for an address among the numbers, when all is found
            for path, value, kind in walk(roots, Rules(refuses=False), known=Among(self._ids)):
                self._ids.add(id(value))
                new[path] = value, SCRATCH if is_opaque(value, kind) else kind
        parts = collections.deque(roots.items())
        for path, (value, kind) in new.items():
            if kind is OBJECT or type(value) in (list, dict, types.CellType):
                parts += ((path.removesuffix(" (cell)") + label, one) for label, one in kind.parts(value))
        while parts:
            path, value = parts.popleft()
            if type(value) is tuple:
                parts += ((f"{path}[{at}]", one) for at, one in enumerate(value))
            elif id(value) not in self._ids and _stays(value):
                self._ids.add(id(value))
                new[path], self._unsaved[path] = (value, SCRATCH), OPAQUE.content(value)
        return new

    def slots(self) -> Iterator[Slot]:
        """Yield the variables of the closures and the added attributes, as they are now."""
        yield from self.cells
        for path, added in self._added.items():
            yield from (Slot(f"{path}.{name}", one, added.owner, name, path) for name, one in added.now().items())

    def changes(self) -> Iterator[Gap]:
        """Yield a gap for each object that is not saved, and that shows that steps have changed it."""
        for path in [path for path, first in self._unsaved.items() if OPAQUE.content(self.found[path][0]) != first]:
            del self._unsaved[path]
            cls = type(self.found[path][0])
            yield Gap(
                path,
                f"an object of class {full_name(cls)} that the steps change, but that cannot be pickled",
                how_to_register(cls),
            )


def _has_state(function: types.FunctionType) -> bool:
    """Return whether a library has made a function for the program. The closure of any other is the library's own."""
    if not function.__closure__ or not is_of_library(function) or is_at_module_level(function):
        return False
    module = f"{function.__globals__.get('__name__')}."
    without = (f"{name}." for name in ("taskgraph", *libraries.compilers))
    return module.partition(".")[0] not in sys.stdlib_module_names and not module.startswith(tuple(without))


def _holds_state(cell: types.CellType, function: types.FunctionType) -> bool:
    """Return False for the cell of a class, and for one with an object that belongs to the module of the function."""
    try:
        value = cell.cell_contents
    except ValueError:  # it is empty
        return False
    if issubclass(type(value), ATOMS):
        return not issubclass(type(value), type | types.ModuleType)
    return not any(one is value for one in function.__globals__.values())


def _stays(value: object) -> bool:
    """Return whether no copy can take the place of an object."""
    if issubclass(type(value), ATOMS):
        return issubclass(type(value), type) and not is_at_module_level(value)
    return not can_be_pickled(value, lambda one: kind_of(one) or pack(one))


def _may_have_added(value: object, kind: Kind) -> bool:
    """Return False for an object of taskgraph, a handle, and what the program itself has declared as scratch."""
    adapter = adapter_of(type(value))
    if is_ours(value) or adapter.reduce is None or adapter.kind is not kind:
        return False
    return kind is not SCRATCH or registered_by_program(type(value)) is None


def _leads_to(value: object, ids: Container[int], depth: int = 3) -> bool:
    if isinstance(value, list | tuple | dict) and depth:
        return any(_leads_to(one, ids, depth - 1) for one in (value.values() if isinstance(value, dict) else value))
    return id(value) in ids


def _described(cls: type) -> list[type]:
    """Return a class and its bases, as far as its adapter was written for them."""
    registered = registered_by_program(cls) or object
    return [one for one in cls.__mro__ if issubclass(registered, one) or not is_of_program(one.__module__)]


@lru_cache(4096)
def _is_unknown(cls: type, name: str) -> bool:
    """Return whether none of these assigns an attribute."""
    codes = (code for one in _described(cls) for code in _codes_of(one) if name in code.co_names)
    return not any(name in _assigned_within(code) for code in codes)


@lru_cache(1024)
def _of_subclasses(cls: type) -> frozenset[str]:
    """Return the attributes that only the other ones assign."""
    codes = [code for one in set(cls.__mro__).difference(_described(cls)) for code in _codes_of(one)]
    return frozenset(name for code in codes for name in _assigned_within(code) if _is_unknown(cls, name))


def _codes_of(cls: type) -> Iterator[types.CodeType]:
    for one in vars(cls).values():
        functions: list[Callable[..., Any] | None] = [one.fget, one.fset] if isinstance(one, property) else [one]
        for function in functions:
            while isinstance(function, types.FunctionType):
                yield function.__code__
                function = vars(function).get("__wrapped__")


@lru_cache(4096)
def _assigned_within(code: types.CodeType) -> frozenset[str]:
    return frozenset[str]().union(*map(attributes_assigned, (code, *code_within(code))))
