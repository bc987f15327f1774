"""The state of a loop as a table: each path with its value, and a digest that tells whether the value has changed.

An object and a dictionary have an entry for each attribute or item. A list or an array is one entry, and so is any
other container of numbers and text; the objects within it have entries of their own.
"""

from __future__ import annotations

import collections
import ctypes
import types
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any, NamedTuple
from weakref import ProxyTypes

import xxhash

from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.core.system.origin import is_of_library, is_of_program, is_standard
from taskgraph.state.adapter import adapt, adapter_of
from taskgraph.state.attributes import ATOMS, attributes_of, attributes_without_caches, set_attributes
from taskgraph.state.digest import checksum, checksum_of_content, fingerprint
from taskgraph.state.draws import RewindingPickler
from taskgraph.state.kind import Kind
from taskgraph.state.kinds import DICT, HANDLE, OBJECT, OPAQUE, REDUCED, SCRATCH, is_data, kind_of
from taskgraph.state.own_device import is_own_device

MOST_ITEMS = 100
"""A dictionary of more numbers and texts contains data, and is one entry."""
MOST_ENTRIES = 200_000
"""The table ends here. What lies deeper counts as unchanged."""


class Slot(NamedTuple):
    """A place that refers to a value.

    Attributes
    ----------
    holder, key
        An object and the name of its attribute, a dictionary and a key, or a frame and the name of its variable. The
        holder is None if the slot cannot be assigned by itself.
    parent
        The path of the holder, or empty.
    """

    path: str
    value: Any
    holder: Any = None
    key: Any = None
    parent: str = ""


class Entry(NamedTuple):
    """A value of the state.

    Attributes
    ----------
    digest
        A checksum of what the value contains, apart from what has entries of its own.
    form
        What another value must have in common with it to take its place, such as the shape of an array.
    kind
        How its content is restored in place. None: the entry has no content apart from its slot.
    is_opaque
        Whether the digest is that of a pickle.
    """

    slot: Slot
    digest: int
    form: str = ""
    kind: Kind | None = None
    is_opaque: bool = False


class Shortcuts(NamedTuple):
    """How to make a table in less time, or of less.

    Attributes
    ----------
    summary
        Returns the digest of an object that is one entry and is not looked into, and None for other objects.
    attributes
        Returns the attributes of an object that count.
    limit
        The most entries.
    stand_in
        Returns the object that is looked into in place of one. The slot of the entry still has the other.
    """

    summary: Callable[[Any], int | None] | None = None
    attributes: Callable[[object], dict[str, object]] = attributes_without_caches
    limit: int | None = None
    stand_in: Callable[[Any], object] | None = None


_NONE = Shortcuts()


def entries_of(
    roots: Iterable[Slot], paths: Mapping[int, str], *, digests: bool = True, shortcuts: Shortcuts = _NONE
) -> dict[str, Entry]:
    """Return the entries of some variables and of all that they lead to, by path.

    Parameters
    ----------
    paths
        The paths of the objects that the loop began with, by id. What lies within one is always named after this path.
    digests
        False: arrays, tensors and pickles are not read, and their digests mean nothing.
    shortcuts
        What need not be looked at.
    """
    found: dict[str, Entry] = {}
    seen: dict[int, Entry] = {}
    todo = collections.deque(roots)
    while todo and len(found) < (shortcuts.limit or MOST_ENTRIES):
        slot = todo.popleft()
        value = slot.value
        if type(value) in ProxyTypes or is_ours(value):
            continue
        if issubclass(type(value), ATOMS):
            found[slot.path] = Entry(slot, checksum(value))
            continue
        if id(value) not in seen:
            looked_at = slot if shortcuts.stand_in is None else slot._replace(value=shortcuts.stand_in(value))
            seen[id(value)], inner = _entry(looked_at, paths, digests, shortcuts)
            start = paths.get(id(value), slot.path)
            todo.extend(one._replace(path=start + one.path, parent=slot.path) for one in inner)
        if slot.path not in found or paths.get(id(slot.holder)) is not None:
            found[slot.path] = seen[id(value)]._replace(slot=slot)
    return found


def is_within_library(path: str, entries: Mapping[str, Entry]) -> bool:
    """Return whether the nearest object around a value is one of a library. Those of Python itself do not count."""
    for _ in entries:  # paths of objects with several names may form a circle
        if (path := entries[path].slot.parent) not in entries:
            break
        if not is_standard(cls := type(entries[path].slot.value)):
            return not is_of_program(cls.__module__)
    return False


def is_ours(value: object) -> bool:
    """Return whether an object belongs to taskgraph, such as `comm` or a request.

    The type of an array of ctypes names the module that has made it first, which may be our unpickler.
    """
    return is_our_module(type(value).__module__) and not isinstance(value, Missing | ctypes.Array)


def is_our_module(name: object) -> bool:
    """Return whether a module is part of the framework. The trainer is a program like those of users."""
    # A metaclass may have a descriptor in place of the name.
    return isinstance(name, str) and name.startswith("taskgraph.") and not name.startswith("taskgraph.training.")


class Missing:
    """Stands for an object that a saved state refers to, and that the program no longer makes."""

    def __init__(self, path: str) -> None:
        self.path = path


class LeftOut(Missing):
    """Stands for a scratch object that a snapshot does not contain."""


adapt(lambda cls: cls is LeftOut, HANDLE)


def _entry(slot: Slot, paths: Mapping[int, str], digests: bool, shortcuts: Shortcuts) -> tuple[Entry, list[Slot]]:
    """Return the entry of an object, and the slots within it, each with its addition to the path."""
    value = slot.value
    if isinstance(value, Missing) or adapter_of(type(value)).is_whole or is_of_library(value):
        return Entry(slot, 0, type(value).__name__), []
    try:
        if shortcuts.summary is not None and (summary := shortcuts.summary(value)) is not None:
            return Entry(slot, summary), []
        kind = kind_of(value)
        if kind is None and (adapter := adapter_of(type(value))).is_given and adapter.named_state:
            return Entry(slot, checksum(fingerprint(adapter.named_state(value) or {}, ())), type(value).__name__), []
        if kind is None or kind is REDUCED:
            return Entry(slot, digests and _digest_of_pickle(value), type(value).__name__, kind, is_opaque=True), []
        if kind is OBJECT:
            attributes = shortcuts.attributes(value).items()
            return Entry(slot, 1, "object"), [Slot(f".{name}", one, value, name) for name, one in attributes]
        if kind is DICT and not (len(value) > MOST_ITEMS and checksum_of_atoms(value)):
            return Entry(slot, 2, "dict"), list(_items(value))
        parts = [] if checksum_of_atoms(value) else list(kind.parts(value))
        inner = [Slot(label, one) for label, one in parts if not issubclass(type(one), ATOMS)]
        made = [one.path for one in inner if kind.levels and id(one.value) not in paths and _is_in_place(one.value)]
        digest = checksum([digests and checksum_of_content(value, kind), len(parts), made])
        return Entry(slot, digest, "" if kind is SCRATCH else _form(value), kind), inner
    except Exception:  # of a library outside of the function: a boundary says why an object cannot be kept
        return Entry(slot, 0, type(value).__name__), []


def _digest_of_pickle(value: object) -> int:
    """Return a checksum of a pickle that does not depend on which of its equal parts are the same object."""
    if is_own_device(value):
        return 0
    found = xxhash.xxh3_64()
    pickler = RewindingPickler(types.SimpleNamespace(write=found.update), protocol=4)
    pickler.fast = True
    try:
        if not is_data(value):
            with warnings.catch_warnings(action="ignore"):
                pickler.dump(value)
            return found.intdigest()
    except Exception:  # it refers to itself, or pickle refuses it
        pass
    return int(OPAQUE.content(value))


def _is_in_place(value: object) -> bool:
    return not isinstance(value, tuple | frozenset) and kind_of(value) is not None


def _items(value: Any) -> Iterator[Slot]:
    keys: Any = iter(DICT.content(value)[0])
    missing = object()
    for label, one in DICT.parts(value):  # the items come first, then the attributes
        key = next(keys, missing)
        yield Slot(label, one) if key is missing else Slot(label, one, value, key)


def _form(value: Any) -> str:
    if hasattr(type(value), "shape") and hasattr(type(value), "dtype"):
        return f"{value.dtype} {tuple(value.shape)}"
    return "dict" if isinstance(value, dict) else type(value).__name__


def assign(holder: Any, key: Any, value: object) -> None:
    """Assign a slot of a dictionary or an object. Slots of a class stay as they are."""
    if isinstance(holder, dict):
        holder[key] = value
    elif holder is not None and not isinstance(holder, types.MappingProxyType):
        before = attributes_of(holder)
        set_attributes(holder, before, before | {key: value})


def delete(holder: Any, key: Any) -> None:
    """Remove a slot from a dictionary or an object."""
    if isinstance(holder, dict):
        holder.pop(key, None)
    elif holder is not None and not isinstance(holder, types.MappingProxyType):
        before = attributes_of(holder)
        set_attributes(holder, before, {name: one for name, one in before.items() if name != key})
