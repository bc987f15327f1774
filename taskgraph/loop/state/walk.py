"""Find all objects that the variables of a loop lead to, and restore them in place.

Each object has a path, such as ``model.layers[0].weight``. After a restart the same code makes the same objects at the
same paths. The state of an object is restored into the object at its path. So an optimizer or a hook that refers to the
object sees the restored state.
"""

from __future__ import annotations

import builtins
import collections
import io
import itertools
import queue
import threading
import types
import weakref
from collections.abc import Iterator, Mapping
from typing import Any

import numpy as np
import xxhash

from taskgraph._native.atoms import checksum_of_atoms, integers_above
from taskgraph.loop.state.adapter import SCRATCH_OBJECTS, adapter_of
from taskgraph.loop.state.attributes import (
    ATOMS,
    attributes_of,
    has_attributes,
    is_found_by_name,
    named,
)
from taskgraph.loop.state.files import is_closed_file, is_for_reading, is_standard_stream
from taskgraph.loop.state.generators import why_not
from taskgraph.loop.state.kind import Kind
from taskgraph.loop.state.kinds import AS_IT_IS, LOWEST_ADDRESS, OBJECT, TUPLE, is_filled_once, kind_of, may_be_address
from taskgraph.loop.state.origin import ORIGINALS, is_class_of_function, is_of_library, runs_program
from taskgraph.loop.state.views import address_of, base_of

LONGEST_PATH = 400
"""Only the beginning of a longer path is readable. In a linked list the paths would need more memory than the list."""

INSTEAD = (
    "Make it within each step. If it has no state that changes, each step may get it from a function with "
    "functools.cache, but no variable may hold it from step to step"
)
"""What to write instead of an object that cannot be kept."""

TEACH = "Or say how to keep it by tg.register, or by tg.scratch that the result does not depend on what it contains"
"""Ends each refusal of an object."""


class Unkeepable(Exception):
    """An object can neither be restored in place nor pickled.

    Attributes
    ----------
    path
        The path of the object.
    """

    def __init__(self, path: str, why: str) -> None:
        super().__init__(f"{path} is {why}")
        self.path = path


class Refused(Unkeepable):
    """An object cannot be kept unless the program says how."""

    def __init__(self, path: str, why: str) -> None:
        super().__init__(path, f"{why}. {TEACH}")


class SharedByTasks(Unkeepable):
    """The loop has changed an object that the tasks of a process share. The result is wrong even without a failure."""


Objects = Iterator[tuple[str, object, Kind]]
"""Objects that can be restored in place, each with its path and its kind."""


def reach(
    roots: Mapping[str, object], leave_out: tuple[type, ...] = (), modules: list[types.ModuleType] | None = None
) -> Objects:
    """Yield all objects that variables lead to. Each comes once, with its shortest path.

    Parameters
    ----------
    roots
        Objects by name.
    leave_out
        Types of objects to skip.
    modules
        Takes the modules that the walk comes to, such as one that an object has as its attribute.

    Raises
    ------
    Unkeepable
        An open file, a generator that runs, a key made by ``id(...)``, or an object that cannot be copied.
    """
    return Walk(leave_out, modules).over(roots)


class Walk:
    """A walk over objects (`reach`). Subclasses change what it comes to."""

    def __init__(self, leave_out: tuple[type, ...] = (), modules: list[types.ModuleType] | None = None) -> None:
        self._leave_out, self._modules = leave_out, modules
        self._ordinary: set[type] = set()
        self._numbers: dict[int, str] = {}
        self._seen: dict[int, object] = {}  # keeps the objects alive, so that no id is used twice

    def over(self, roots: Mapping[str, object]) -> Objects:
        """Yield the objects that these lead to."""
        todo = collections.deque(roots.items())
        while todo:
            path, value = todo.popleft()
            if type(value) in _PLAIN:
                if may_be_address(value):
                    self._numbers[value] = path
                continue
            if type(value) is types.FunctionType:
                value = ORIGINALS.get(value, value)
            if id(value) in self._seen or self._is_left_out(path, value):
                continue
            kind = self._kind_at(path, value)
            self._seen[id(value)] = value
            if kind is None:
                continue
            if kind is not TUPLE:
                yield path + CELL * (type(value) is types.CellType), value, kind
            start = path if len(path) <= LONGEST_PATH else f"{path[:100]}...{xxhash.xxh3_128_hexdigest(path.encode())}"
            todo.extend((start + label, part) for label, part in self._parts_of(value, kind))
        self._end()

    def _is_left_out(self, path: str, value: object) -> bool:
        """Return whether to skip an object, with all that only it leads to. Raise `Unkeepable` if it cannot be kept."""
        if id(value) in SCRATCH_OBJECTS:
            return False
        if type(value) is np.ndarray and value.base is not None:
            _refuse_foreign_view(path, value)
        if type(value) in self._ordinary:
            return False
        if not adapter_of(type(value)).is_given:
            self._refuse(path, value)
        if isinstance(value, (*ATOMS, *self._leave_out)) and not _has_own_state(value):
            if self._modules is not None and isinstance(value, types.ModuleType):
                self._modules.append(value)
            return True
        if not issubclass(type(value), _LOOKED_AT):
            self._ordinary.add(type(value))
        return False

    def _kind_at(self, path: str, value: object) -> Kind | None:
        """Return how to restore an object. None: it is pickled, and has no parts."""
        if value is _BUILTINS:
            return AS_IT_IS
        try:
            return kind_of(value)
        except Exception as error:  # of its own `__reduce_ex__`
            raise Refused(path, f"an object that cannot be kept: {error}. {INSTEAD}") from None

    def _refuse(self, path: str, value: object) -> None:
        """Raise `Unkeepable` if an object of this type cannot be kept."""
        if not is_for_reading(value):
            refuse(path, value)

    def _attributes_of(self, value: object) -> dict[str, object]:
        """Return the attributes of an object that belong to the state."""
        return attributes_of(value)

    def _parts_of(self, value: object, kind: Kind) -> list[tuple[str, object]]:
        """Return the objects that one refers to. Of numbers and text only those that may be addresses."""
        return [] if adapter_of(type(value)).is_whole else self._all_parts_of(value, kind)

    def _all_parts_of(self, value: object, kind: Kind) -> list[tuple[str, object]]:
        """Return these also for a part of a figure."""
        if kind.is_given:
            return []
        if is_of_library(value):  # such as a decorator: what matters is the function of the program behind it
            functions = [
                (label, getattr(part, "cell_contents", part))
                for label, part in kind.parts(value)
                if part != types.CellType()
            ]
            return [(label, one) for label, one in functions if isinstance(one, types.FunctionType)]
        inner: Any = self._attributes_of(value) if kind is OBJECT else value
        parts: list[tuple[str, object]] = []
        if isinstance(inner, dict | set | list | tuple):
            items = itertools.chain(inner, dict.values(inner)) if isinstance(inner, dict) else inner
            parts += [("", number) for number in integers_above(items, LOWEST_ADDRESS)]
        if not checksum_of_atoms(inner):
            parts += named(inner) if kind is OBJECT else kind.parts(value)
        if kind is OBJECT and is_class_of_function(type(value)):
            parts.append((".__class__", type(value)))
        if not kind.has_attributes and type(value).__dictoffset__:
            parts.append((".__dict__", vars(value)))
        return parts

    def _end(self) -> None:
        """Raise `Unkeepable` if the program keeps the address of an object."""
        _refuse_addresses(self._numbers, self._seen)


def _has_own_state(value: object) -> bool:
    """Return whether one of `ATOMS` has a state: a class or module that the program has made, or attributes."""
    if isinstance(value, types.ModuleType):
        return not is_found_by_name(value)
    return is_class_of_function(value) or has_attributes(value)


_BUILTINS = vars(builtins)
"""`exec` and `runpy` add it to the names that they are given."""


def _refuse_foreign_view(path: str, array: Any) -> None:
    """Raise `Unkeepable` if an array shows the memory of a compiled object. A restart would separate the two."""
    base = base_of(array)
    owner = type((array if base is None else base).base)
    if owner.__module__ != "builtins" and array.flags.writeable and is_filled_once(owner):
        raise Refused(path, f"a view of the memory of a {owner.__name__}: get it within each step, or copy it")


def _refuse_addresses(numbers: Mapping[int, str], seen: Mapping[int, object]) -> None:
    """Raise `Unkeepable` if one of the numbers, given with their paths, is the address of an object."""
    if not numbers:
        return
    arrays = {address_of(value) for value in seen.values() if isinstance(value, np.ndarray)}
    for number in numbers.keys() & arrays:
        raise Unkeepable(numbers[number], "the address of an array, which changes after a failure: get it in each step")
    for number in numbers.keys() & seen.keys():
        raise Unkeepable(
            numbers[number],
            "made with the id() of an object, which changes after a failure: use the object, or give it a number. If "
            "a library does this, make its objects within each step",
        )


CELL = " (cell)"
"""Ends the path of a variable that functions share. The path of its value is the same without this."""

_PLAIN = frozenset({int, float, str, bytes, bool, type(None), *weakref.ProxyTypes})
"""The most frequent types of `ATOMS`, and proxies, which seem to be of the type of their target."""


_LOOKED_AT = np.void, queue.Queue, io.IOBase, types.CoroutineType, types.AsyncGeneratorType, types.GeneratorType, type
"""Types of which some objects are refused or left out, and others are not."""


def refuse(path: str, value: object) -> None:
    """Raise `Unkeepable` if an object can neither be restored in place nor pickled."""
    if isinstance(value, np.void) and isinstance(value.base, np.ndarray):
        raise Unkeepable(path, "a row of a structured array: keep its index, or a part such as array[3:4]")
    if isinstance(value, queue.Queue) and any(map(runs_program, threading.enumerate())):
        raise Refused(
            path,
            "a queue, and a thread that may use it is running, which would begin again after a failure: use a "
            "concurrent.futures.Executor, whose results are kept",
        )
    is_file = isinstance(value, io.IOBase) and not isinstance(value, io.StringIO | io.BytesIO)
    if (refuse_own := adapter_of(type(value)).refuse) and (why := refuse_own(value)):
        raise Refused(path, why)
    if type(value).__module__ == "multiprocessing.shared_memory":
        raise Refused(
            path,
            "shared memory, which a restart would not find again: use an array of NumPy, or make it within each step",
        )
    if is_file and not (is_standard_stream(value) or is_closed_file(value)):
        raise Refused(path, "an open file: use comm.open to write in several steps, or open it within each step")
    if isinstance(value, types.CoroutineType | types.AsyncGeneratorType):
        raise Refused(path, "a coroutine, which cannot be copied: wait for its result within the step")
    if isinstance(value, types.GeneratorType) and (why := why_not(value)):
        raise Refused(path, f"a generator, which cannot be copied because {why}: use a list, or an index")
