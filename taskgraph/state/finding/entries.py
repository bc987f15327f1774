"""List the state of a loop as a table: each path with its value, and a digest that shows whether it has changed.

The table serves code that handles a state value by value, such as a resume after the program was edited. Each row is an
`Entry`. An object or a dictionary has one entry for each attribute or item. A list or an array is a single entry, and
so is any other container of numbers and strings. Objects within such a container have entries of their own.
"""

from __future__ import annotations

import collections
import ctypes
import types
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any
from weakref import ProxyTypes

import xxhash

from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.core.system.origin import is_of_library, is_of_program, is_standard
from taskgraph.data_classes import NamedTuple
from taskgraph.limits import DEEPEST_STATE
from taskgraph.state.finding.digest import checksum, checksum_of_content, fingerprint
from taskgraph.state.finding.walk import shortened
from taskgraph.state.objects.draws import RewindingPickler
from taskgraph.state.objects.kinds import DICT, HANDLE, OBJECT, OPAQUE, REDUCED, SCRATCH, is_data, kind_of
from taskgraph.state.registry.adapter import adapt, adapter_of, registered_by_program
from taskgraph.state.registry.attributes import ATOMS, attributes_of, attributes_without_caches, set_attributes
from taskgraph.state.registry.kind import Kind
from taskgraph.state.registry.own_device import is_own_device

MOST_ITEMS = 100
"""A dictionary with more items than this, all of them numbers or strings, is treated as data and is a single entry."""
MOST_ENTRIES = 200_000
"""The maximum size of the table. It is filled breadth first, and values beyond the limit are treated as unchanged."""
_LONGEST_PATH = 2000
"""Longer paths are abbreviated, or those of a linked list would need memory by the square of its length."""


class Slot(NamedTuple):
    """A place that refers to a value: a variable, an attribute or an item. It is unrelated to a snapshot's slot.

    Attributes
    ----------
    holder, key
        The container and the key within it: an object and an attribute name, a dictionary and a key, or a frame and a
        variable name. `holder` is None if the slot cannot be assigned on its own.
    parent
        The path of the container, or an empty string for a root.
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
        A checksum of the value's content, except for the parts that have entries of their own.
    form
        The properties that another value must share in order to replace this one, such as the dtype and shape of an
        array.
    kind
        How the value is restored in place. If None, it can only be restored by assigning to its slot.
    is_opaque
        Whether the digest was computed from the value's pickle.
    """

    slot: Slot
    digest: int
    form: str = ""
    kind: Kind | None = None
    is_opaque: bool = False


class Shortcuts(NamedTuple):
    """Options that make `entries_of` faster, or restrict what it inspects.

    Attributes
    ----------
    summary
        Returns a digest for an object that should be a single entry and not be inspected, and None for other objects.
    attributes
        Returns the attributes of an object that get entries.
    limit
        The maximum number of entries, instead of `MOST_ENTRIES`.
    stand_in
        Returns a substitute to inspect in place of an object. The entry's slot still refers to the original.
    """

    summary: Callable[[Any], int | None] | None = None
    attributes: Callable[[object], dict[str, object]] = attributes_without_caches
    limit: int | None = None
    stand_in: Callable[[Any], object] | None = None


_NONE = Shortcuts()


def entries_of(
    roots: Iterable[Slot], paths: Mapping[int, str], *, digests: bool = True, shortcuts: Shortcuts = _NONE
) -> dict[str, Entry]:
    """Return the entries of the variables `roots` and of everything reachable from them, by path.

    Parameters
    ----------
    paths
        The paths of the objects that existed when the loop began, by id. The parts of such an object are always named
        after this path, even if the object is now reached by another one.
    digests
        If False, arrays, tensors and pickles are not read, and their digests are meaningless.
    shortcuts
        Options that save time.
    """
    found: dict[str, Entry] = {}
    seen: dict[int, Entry] = {}
    todo = collections.deque(roots)
    depth, left = 0, len(todo)  # `left` counts the entries of `todo` that lie at this depth
    while todo and len(found) < (shortcuts.limit or MOST_ENTRIES) and depth <= DEEPEST_STATE:
        if not left:
            depth, left = depth + 1, len(todo)
        slot = todo.popleft()
        left -= 1
        value = slot.value
        if type(value) in ProxyTypes or is_ours(value):
            continue
        if issubclass(type(value), ATOMS):
            found[slot.path] = Entry(slot, checksum(value))
            continue
        if id(value) not in seen:
            looked_at = slot if shortcuts.stand_in is None else slot._replace(value=shortcuts.stand_in(value))
            seen[id(value)], inner = _entry(looked_at, paths, digests, shortcuts)
            start = paths.get(id(value), slot.path if len(slot.path) <= _LONGEST_PATH else shortened(slot.path))
            todo.extend(one._replace(path=start + one.path, parent=slot.path) for one in inner)
        if slot.path not in found or paths.get(id(slot.holder)) is not None:
            found[slot.path] = seen[id(value)]._replace(slot=slot)
    return found


def digest_of_registered(value: object) -> int | None:
    """Return a digest of all that the ``save`` function of a registered object returns. None for other objects."""
    kind = kind_of(value)
    if kind is None or not (kind.is_given and kind.has_hidden_state):
        return None
    return _digest_of_all(kind.borrow(value))


def compared_digest(entry: Entry) -> int:
    """Return the digest that the check of a loop compares. The stored one omits the buffers of registered objects."""
    value = entry.slot.value
    named_state = adapter_of(type(value)).named_state if entry.form and registered_by_program(type(value)) else None
    return entry.digest if named_state is None else _digest_of_all(named_state(value))


def _digest_of_all(state: object) -> int:
    return checksum([(path, one.digest) for path, one in entries_of([Slot("", state)], {}).items()])


def is_within_library(path: str, entries: Mapping[str, Entry]) -> bool:
    """Return whether the innermost object that contains the value at `path` belongs to a library.

    Containers of Python's own types are skipped in the search for that object.
    """
    for _ in entries:  # a bound, since the parents of objects with several paths may form a cycle
        if (path := entries[path].slot.parent) not in entries:
            break
        if not is_standard(cls := type(entries[path].slot.value)):
            return not is_of_program(cls.__module__)
    return False


def is_ours(value: object) -> bool:
    """Return whether an object belongs to taskgraph, such as `comm` or a request.

    Arrays of ctypes are excluded: the `__module__` of their type is whichever module created the type first, and that
    may be our unpickler.
    """
    return is_our_module(type(value).__module__) and not isinstance(value, Missing | ctypes.Array)


def is_our_module(name: object) -> bool:
    """Return whether a module is part of the framework. The trainer is not: it is treated like a user's program."""
    # For a metaclass, `__module__` may be a descriptor instead of a string.
    return isinstance(name, str) and name.startswith("taskgraph.") and not name.startswith("taskgraph.training.")


class Missing:
    """A placeholder for an object that a saved state refers to, but that the program no longer creates."""

    def __init__(self, path: str) -> None:
        self.path = path


class LeftOut(Missing):
    """A placeholder for a scratch object that a snapshot does not contain."""


adapt(lambda cls: cls is LeftOut, HANDLE)


def _entry(slot: Slot, paths: Mapping[int, str], digests: bool, shortcuts: Shortcuts) -> tuple[Entry, list[Slot]]:
    """Return the entry of an object, and the slots within it, whose paths are relative to the object."""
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
    # This may be a library's object at module level. If an object cannot be saved, the snapshot reports why.
    except Exception:
        return Entry(slot, 0, type(value).__name__), []


def _digest_of_pickle(value: object) -> int:
    """Return a checksum of an object's pickle.

    The pickler's memo is disabled, so the result does not depend on whether equal parts are also the same object.
    """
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
    except Exception:  # the object has a reference cycle, which needs the memo, or cannot be pickled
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
    """Assign an item of a dictionary or an attribute of an object. A class's read-only namespace is left as it is."""
    if isinstance(holder, dict):
        holder[key] = value
    elif holder is not None and not isinstance(holder, types.MappingProxyType):
        before = attributes_of(holder)
        set_attributes(holder, before, before | {key: value})


def delete(holder: Any, key: Any) -> None:
    """Remove an item from a dictionary, or an attribute from an object."""
    if isinstance(holder, dict):
        holder.pop(key, None)
    elif holder is not None and not isinstance(holder, types.MappingProxyType):
        before = attributes_of(holder)
        set_attributes(holder, before, {name: one for name, one in before.items() if name != key})
