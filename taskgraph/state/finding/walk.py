"""Find all objects that are reachable from the variables of a loop, so that they can be restored in place.

Each object gets a path, such as ``model.layers[0].weight``. After a restart, the setup code creates the same objects at
the same paths, and each saved state is loaded into the object at its path. Anything else that refers to the object,
such as an optimizer or a hook, therefore sees the restored state.

An object's *parts* are the objects that it refers to directly, and its `Kind` defines how it is saved and restored. To
*keep* an object is to save and restore it. Objects *outside* are those that the loop's function reaches other than
through its own variables, such as those at module level. An *atom* is a value without state to restore, such as a
number or a string (`ATOMS`).
"""

from __future__ import annotations

import builtins
import collections
import io
import itertools
import os
import queue
import stat
import threading
import types
import weakref
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import numpy as np
import xxhash

from taskgraph._native.state.objects import checksum_of_atoms, integers_above
from taskgraph.core.system import origin
from taskgraph.data_classes import NamedTuple
from taskgraph.limits import DEEPEST_STATE
from taskgraph.state.objects.files import is_closed_file, is_file, is_for_reading, is_standard_stream
from taskgraph.state.objects.generators import why_not
from taskgraph.state.objects.iterators import ITERATOR, is_of_python
from taskgraph.state.objects.kinds import (
    AS_IT_IS,
    DICT,
    LOWEST_ADDRESS,
    OBJECT,
    OPAQUE,
    REDUCED,
    SEQUENCE,
    TUPLE,
    is_filled_once,
    kind_of,
)
from taskgraph.state.objects.reopened import can_be_reopened
from taskgraph.state.objects.views import address_of, base_of
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, adapter_of, is_for_steps
from taskgraph.state.registry.attributes import (
    ATOMS,
    attributes_of,
    builtin_type,
    has_attributes,
    is_found_by_name,
    lasting_attributes,
    named,
)
from taskgraph.state.registry.kind import Kind, Parts
from taskgraph.state.registry.words import words

LONGEST_PATH = 400
"""A longer path is cut and ends with a hash. Otherwise the paths of a linked list would outgrow the list itself."""

MANY = 32
"""A container with at least this many items counts as long (see `Rules.parts_of_many`)."""

_WITH_RECORDS = list, dict, collections.deque

REGISTER_ADVICE = (
    "Or use tg.register to define how it is saved, or tg.scratch if the result does not depend on its contents"
)
"""The last sentence of every `Refused` message."""


def container_advice() -> str:
    """Return the end of every `RefusedPart` message.

    It is for values that neither `tg.register` nor `tg.scratch` accepts directly, such as a number or a function.
    """
    return (
        f"{words().or_store}Use tg.register to define how that object is saved, or tg.scratch if the result does not "
        "depend on its contents"
    )


class Unkeepable(Exception):
    """An object can neither be restored in place nor pickled.

    Attributes
    ----------
    path
        The path of the object.
    why
        What completes the sentence "<path> is ...".
    holder
        The path of the part of the state that cannot be saved because of it. By default, that is the object itself.
    """

    def __init__(self, path: str, why: str, holder: str | None = None) -> None:
        super().__init__(f"{path} is {why}")
        self.path, self.why, self.holder = path, why, holder or path


class Refused(Unkeepable):
    """An object cannot be saved unless the program defines how."""

    def __init__(self, path: str, why: str, holder: str | None = None) -> None:
        super().__init__(path, f"{why}. {REGISTER_ADVICE}", holder)


class RefusedPart(Unkeepable):
    """A value cannot be saved unless the program defines how to save an object that contains it."""

    def __init__(self, path: str, why: str) -> None:
        super().__init__(path, f"{why}. {container_advice()}")


class MadeWithId(RefusedPart):
    """A value contains the `id` of an object of the state."""


class SharedByTasks(Unkeepable):
    """The loop has changed an object that the tasks of a process share. The result is wrong even without a failure."""


Objects = Iterator[tuple[str, object, Kind]]
"""Objects that can be restored in place, each with its path and its kind."""


def reach(
    roots: Mapping[str, object], leave_out: tuple[type, ...] = (), modules: list[types.ModuleType] | None = None
) -> Objects:
    """Yield all objects that are reachable from `roots`. Each is yielded once, with its shortest path.

    Parameters
    ----------
    roots
        Objects by name.
    leave_out
        Types of objects to skip.
    modules
        A list that collects the modules that the walk encounters, such as a module in an attribute of an object.

    Raises
    ------
    Unkeepable
        The walk found an open file, a running generator, a key made by ``id(...)``, or an object that cannot be copied.
    """
    return walk(roots, Rules(), leave_out, modules)


class Among:
    """A container that tests objects for membership by identity, given a container of their ids."""

    def __init__(self, ids: Container[int]) -> None:
        self._ids = ids

    def __contains__(self, value: object) -> bool:
        return id(value) in self._ids


def reach_outside(
    roots: Mapping[str, object],
    leave_out: tuple[type, ...] = (),
    modules: list[types.ModuleType] | None = None,
    known: Container[object] = (),
) -> Objects:
    """Yield all mutable objects that are reachable from `roots`, which are variables outside of the loop's function.

    The parameters are as for `reach`. Objects in `known` are skipped too, as is everything reachable only through them.

    Raises
    ------
    Unkeepable
        An object could not be saved if it changed.
    """
    return walk(roots, Rules(lasting_attributes, is_outside=True), leave_out, modules, known)


class Rules(NamedTuple):
    """The options that determine which objects a walk visits.

    Attributes
    ----------
    attributes
        Returns the attributes of an object that the walk follows.
    is_outside
        Whether the objects are outside of the loop's function. If so, every object gets a kind, even one that is
        normally pickled. The walk then also follows the keys of dictionaries, the elements of sets, and the pickled
        state of objects with ``__setstate__``.
    refuses
        Whether an object that cannot be saved raises `Unkeepable`. With False, it is skipped.
    only_data
        Whether to follow only containers, arrays and random number generators. Following a library's other objects
        would soon lead to the whole library.
    parts_of_many
        Called for each long list, deque and dictionary, with its path, the container, and the objects visited so far by
        id. It returns None to let the walk proceed as usual. Or it handles the container itself, and returns the
        labeled parts that the walk still has to follow.
    """

    attributes: Callable[[object], dict[str, object]] = attributes_of
    is_outside: bool = False
    refuses: bool = True
    only_data: bool = False
    parts_of_many: Callable[[str, object, dict[int, object]], Parts | None] | None = None


def walk(
    roots: Mapping[str, object],
    rules: Rules,
    leave_out: tuple[type, ...] = (),
    modules: list[types.ModuleType] | None = None,
    known: Container[object] = (),
) -> Objects:
    """Yield the objects reachable from `roots`, breadth first. The other parameters are as for `reach_outside`."""
    todo = collections.deque[tuple[str, Any]](roots.items())
    ordinary: set[type] = set()  # types whose instances are never skipped or refused
    numbers: dict[int, str] = {}
    seen: dict[int, object] = {}  # holds the objects, so that their ids are not reused
    depth, left = 0, len(todo)  # `left` counts the entries of `todo` that lie at this depth
    while todo:
        if not left:
            depth, left = depth + 1, len(todo)
        path, value = todo.popleft()
        left -= 1
        if type(value) in _PLAIN:
            if type(value) is int and value > LOWEST_ADDRESS:
                numbers[value] = path
            continue
        if type(value) is types.FunctionType:
            value = origin.ORIGINALS.get(value, value)
        cls, number = type(value), id(value)
        if number in seen or value in known:
            continue
        if rules.only_data and (callable(value) or isinstance(value, types.ModuleType)):
            continue
        try:
            if cls is np.ndarray and number not in SCRATCH_OBJECTS:
                if value.base is not None:
                    _refuse_foreign_view(path, value)
            elif cls not in ordinary and number not in SCRATCH_OBJECTS:
                if _is_left_out(path, value, rules, leave_out):
                    if modules is not None and isinstance(value, types.ModuleType):
                        modules.append(value)
                    continue
                if not issubclass(cls, _CHECKED_PER_INSTANCE):
                    ordinary.add(cls)
            seen[number] = value
            kind = _kind_outside(path, value) if rules.is_outside else _kind_at(path, value)
        except Unkeepable:
            if rules.refuses:
                raise
            continue
        if kind is None:
            continue
        if depth > DEEPEST_STATE:  # even without `refuses`: a caller must not take a part of the objects for all
            root = max((name for name in roots if path.startswith(name[:100])), key=len)
            raise too_deep(root)
        parts = None
        if rules.parts_of_many and cls in _WITH_RECORDS and kind in (SEQUENCE, DICT) and len(value) >= MANY:
            parts = rules.parts_of_many(path, value, seen)
        if kind is not TUPLE and parts is None:
            yield path + (CELL if cls is types.CellType else ""), value, kind
        if not kind.is_given and (rules.is_outside or not adapter_of(cls).is_whole):
            start = path if len(path) <= LONGEST_PATH else shortened(path)
            for label, part in _parts_of(value, kind, rules) if parts is None else parts:
                todo.append((start + label, part))
    if numbers and not rules.is_outside:
        _refuse_addresses(numbers, seen)


def too_deep(root: str) -> Unkeepable:
    """Return the error for a variable that leads to objects beyond `DEEPEST_STATE`."""
    return Unkeepable(root, f"nested more than {DEEPEST_STATE:,} levels deep: keep its objects in a flat list")


def shortened(path: str) -> str:
    """Return the prefix for the paths of an object's parts: its own `path`, abbreviated if that is too long."""
    return path if len(path) <= LONGEST_PATH else f"{path[:100]}...{xxhash.xxh3_128_hexdigest(path.encode())}"


def _is_left_out(path: str, value: object, rules: Rules, leave_out: tuple[type, ...]) -> bool:
    """Return whether to skip `value` and its parts. Raise `Unkeepable` if it cannot be saved."""
    is_read = not rules.is_outside and is_file(type(value)) and is_for_reading(value)
    if not (is_read or adapter_of(type(value)).is_given):
        refuse(path, value)
    return isinstance(value, (*ATOMS, *leave_out)) and not _has_own_state(value)


def _kind_at(path: str, value: object) -> Kind | None:
    """Return the kind of `value`, or None if it is pickled instead of restored in place, and so has no parts."""
    if value is BUILTINS:
        return AS_IT_IS
    try:
        return kind_of(value)
    except Exception as error:  # raised by the object's own `__reduce_ex__`
        raise Refused(path, f"an object that cannot be saved: {error}. {words().instead}") from None


def _kind_outside(path: str, value: object) -> Kind:
    """Return the kind of an object outside of the function. It is never pickled, so it always needs a kind.

    For some objects, the kind can only detect changes, and cannot restore them.
    """
    if (outside := adapter_of(type(value)).outside) and id(value) not in SCRATCH_OBJECTS:
        return outside
    if is_standard_stream(value):
        return AS_IT_IS
    kind = _kind_at(path, value)
    if kind is None:
        return ITERATOR if is_of_python(value) else OPAQUE
    return OBJECT if kind is REDUCED and builtin_type(type(value)) is object else kind


def _parts_of(value: Any, kind: Kind, rules: Rules) -> list[tuple[str, object]]:
    """Return the labeled parts of `value`. A container of atoms yields only the integers that may be addresses."""
    cls = type(value)
    if cls is types.FunctionType and origin.is_of_library(
        value
    ):  # follow only the functions in its closure: a library's decorator may wrap a function of the program
        inner = [(label, _content_of(one)) for label, one in kind.parts(value)]
        return [(label, one) for label, one in inner if isinstance(one, types.FunctionType)]
    content = rules.attributes(value) if kind is OBJECT else value
    parts: list[tuple[str, object]] = []
    if isinstance(content, dict | set | list | tuple):
        items = itertools.chain(content, dict.values(content)) if isinstance(content, dict) else content
        parts += zip(itertools.repeat(""), integers_above(items, LOWEST_ADDRESS))
    if not checksum_of_atoms(content):
        parts += named(content) if kind is OBJECT else kind.parts(value)
    if kind is OBJECT and origin.is_made_by_function(cls):
        parts.append((".__class__", cls))
    if not kind.has_attributes and cls.__dictoffset__:
        parts.append((".__dict__", vars(value)))
    if rules.only_data:
        return [part for part in parts if type(part[1]).__module__.startswith(_DATA_MODULES)]
    if rules.is_outside and isinstance(value, dict | set):
        parts += keys_of(value)
    if rules.is_outside and kind is REDUCED:
        parts.append((STATE, kind.content(value)))
    return parts


STATE = ".__getstate__()"
"""The path component for the pickled state of an object with ``__setstate__``."""


def _content_of(part: object) -> object:
    """Return what a cell holds, or any other part of a function as it is. Comparing that would fail for an array."""
    try:
        return part.cell_contents if isinstance(part, types.CellType) else part
    except ValueError:  # the cell is empty
        return None


_DATA_MODULES = "builtins", "collections", "itertools", "numpy", "random", "types"


def keys_of(container: Iterable[object]) -> list[tuple[str, object]]:
    """Return a set's elements or a dictionary's keys, except atoms, in the same order in every process."""
    objects = [one for one in container if not (issubclass(type(one), ATOMS) or checksum_of_atoms((one,)))]
    if isinstance(container, set):
        objects.sort(key=_sort_key)
    return [(f"{{#{at}}}", one) for at, one in enumerate(objects)]


def _sort_key(value: object) -> str:
    plain = {name: one for name, one in attributes_of(value).items() if issubclass(type(one), ATOMS)}
    return f"{type(value).__qualname__} {plain}"


def _has_own_state(value: object) -> bool:
    """Return whether an instance of `ATOMS` has state anyway.

    That holds for a class or module that the program has created dynamically, and for a value with attributes.
    """
    if isinstance(value, types.ModuleType):
        return not is_found_by_name(value)
    return origin.is_class_of_function(value) or has_attributes(value)


BUILTINS = vars(builtins)
"""The namespace of `builtins`, which `exec` and `runpy` add to the globals that they are given."""


def _refuse_foreign_view(path: str, array: Any) -> None:
    """Raise `Unkeepable` if `array` is a writable view of a compiled object's memory. A restore would separate them."""
    base = base_of(array)
    owner = type((array if base is None else base).base)
    if owner.__module__ != "builtins" and array.flags.writeable and is_filled_once(owner):
        raise Refused(
            path, f"a view of the memory of a {owner.__name__}: get it within each {words().step}, or copy it"
        )


def _is_pipe(file: io.IOBase) -> bool:
    with suppress(OSError, ValueError):
        return stat.S_ISFIFO(os.fstat(file.fileno()).st_mode)
    return False


def _refuse_addresses(numbers: Mapping[int, str], seen: Mapping[int, object]) -> None:
    """Raise `Unkeepable` if an integer is the address of an array, or the id of an object, in `seen`.

    `numbers` maps each integer to its path.
    """
    arrays = {address_of(value) for value in seen.values() if isinstance(value, np.ndarray)}
    for number in numbers.keys() & arrays:
        raise RefusedPart(
            numbers[number], f"the address of an array, which changes after a failure: get it in each {words().step}"
        )
    rows = {id(row) for value in seen.values() if type(value) is list for row in value if type(row) is dict}
    for number in numbers.keys() & (seen.keys() | rows):  # `Rules.parts_of_many` may leave rows out of `seen`
        raise MadeWithId(
            numbers[number],
            "based on the id() of an object, which changes after a failure: use the object, or give it a number. If a "
            f"library does this, create its objects within each {words().step}",
        )


CELL = " (cell)"
"""The suffix of the path of a closure cell. The cell's value has the same path without the suffix."""

_PLAIN = frozenset({int, float, str, bytes, bool, type(None), *weakref.ProxyTypes})
"""The most frequent types of `ATOMS`, and weak proxies, which `isinstance` would mistake for their targets."""


_CHECKED_PER_INSTANCE = (
    np.void,
    queue.Queue,
    io.IOBase,
    types.CoroutineType,
    types.AsyncGeneratorType,
    types.GeneratorType,
    type,
)
"""Types for which each instance must be examined, because only some instances are refused or skipped."""


def refuse(path: str, value: object) -> None:
    """Raise `Unkeepable` if an object can neither be restored in place nor pickled."""
    if isinstance(value, np.void) and isinstance(value.base, np.ndarray):
        raise RefusedPart(path, "a row of a structured array: keep its index, or a part such as array[3:4]")
    if isinstance(value, queue.Queue) and any(map(origin.runs_program, threading.enumerate())):
        raise Refused(
            path,
            "a queue that a running thread may be using, and the thread would restart after a failure: use a "
            "concurrent.futures.Executor, whose results are kept",
        )
    is_on_disk = is_file(type(value)) and not isinstance(value, io.StringIO | io.BytesIO)
    if (refuse_own := adapter_of(type(value)).refuse) and (why := refuse_own(value)):
        raise Refused(path, why)
    if type(value).__module__ == "multiprocessing.shared_memory":
        raise Refused(
            path,
            "shared memory, which would not survive a restart: use a NumPy array, or create it within each "
            f"{words().step}",
        )
    if is_on_disk and can_be_reopened(value):
        return
    if is_on_disk and not (is_standard_stream(value) or is_closed_file(value)):
        if isinstance(value, io.IOBase) and _is_pipe(value):
            raise Refused(path, f"a pipe, which ends with this process: start the other one within each {words().step}")
        how = f"open it {words().before_the_loop}" if is_for_steps() else words().for_open_file
        raise Refused(path, f"an open file: {how}, or open it within each {words().step}")
    if isinstance(value, types.CoroutineType | types.AsyncGeneratorType):
        raise Refused(path, f"a coroutine, which cannot be copied: wait for its result within the {words().step}")
    if isinstance(value, types.GeneratorType) and (why := why_not(value)):
        raise Refused(path, f"a generator, which cannot be copied because {why}: use a list, or an index")
