"""Record the list that a loop iterates over, since the setup code may make a different one after a failure.

That code runs before files are rolled back, so a directory listing lacks the inputs that steps have moved away. It may
also shuffle without a seed. A record has a digest of each item, and a pickle of the list if that is small. A resume
prefers the items of the new list to copies, because they may be linked to objects that are not saved.
"""

from __future__ import annotations

import array
import collections
import itertools
import os
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import numpy as np

from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.data_classes import NamedTuple
from taskgraph.state.comparing.clocks import is_reading
from taskgraph.state.finding.digest import checksum, checksum_of_data
from taskgraph.state.finding.entries import Shortcuts, Slot, entries_of
from taskgraph.state.objects.kinds import is_data, size_of_data
from taskgraph.state.objects.packed import Packed
from taskgraph.state.registry.attributes import ATOMS, attributes_without_caches

MOST_BYTES = 16 << 20
"""Of a larger list only the digests are saved."""

_MOST_PARTS, _MOST_READ, _SAMPLES = 200, 1 << 20, 1024
"""A digest covers `_MOST_PARTS` parts of an item. Of an array above `_MOST_READ` bytes, it covers only samples."""

_Seen = dict[int, tuple[object, object, list[object]]]
"""The objects so far and the results of `_look_at`, by id. Many items may share a large one."""


class SavedList(NamedTuple):
    """A list as its loop began: the digests of its items, and its pickle, which is empty if there is none."""

    packed_digests: bytes
    copy: Packed

    @classmethod
    def of(cls, digests: Sequence[int], copy: Packed) -> SavedList:
        """Return the record of a list."""
        return cls(array.array("Q", digests).tobytes(), copy)

    @property
    def digests(self) -> list[int]:
        """The digest of each item."""
        return array.array("Q", self.packed_digests).tolist()


def positions_in(now: Sequence[int], then: Sequence[int]) -> list[int | None]:
    """Return where each saved item is in a new list, or None, given their digests. No position is used twice."""
    unmoved = {at for at, (new, old) in enumerate(zip(now, then, strict=False)) if new == old}
    free = collections.defaultdict[int, list[int]](list)
    for at in reversed(range(len(now))):
        if at not in unmoved:
            free[now[at]].append(at)
    return [at if at in unmoved else free[old].pop() if free[old] else None for at, old in enumerate(then)]


def digests_of(
    items: Sequence[Any], known: Mapping[int, str], as_saved: Callable[[Any], Any] = lambda value: value
) -> list[int]:
    """Return a digest of each item.

    Parameters
    ----------
    known
        The paths of the objects that a resume restores in place, by id. Their content does not count.
    as_saved
        Gives file names the directories that they had when the list was saved.
    """
    seen: _Seen = {}
    return [
        (type(item) in (int, float, str, tuple) and checksum_of_atoms((as_saved(item),)))
        or _digest_of(item, known, as_saved, seen)
        for item in items
    ]


def _digest_of(item: object, known: Mapping[int, str], as_saved: Callable[[Any], Any], seen: _Seen) -> int:
    todo, parts = collections.deque[Any]([item]), list[object]()
    while todo and len(parts) < _MOST_PARTS:
        value = todo.popleft()
        if isinstance(value, str | os.PathLike):
            parts.append(as_saved(os.fspath(value)))
        elif id(value) in known:
            parts.append([known[id(value)]])
        elif issubclass(type(value), ATOMS):
            parts.append(None if is_reading(value) else checksum_of_atoms((value,)) or value)
        elif isinstance(value, list | tuple | dict):
            parts.append(len(value))
            todo += itertools.islice(dict.items(value) if isinstance(value, dict) else value, _MOST_PARTS)
        else:
            if id(value) not in seen:
                seen[id(value)] = value, *_look_at(value)
            _, digest, attributes = seen[id(value)]
            parts.append(digest)
            todo += attributes
    return checksum(parts)


def _look_at(value: Any) -> tuple[object, list[object]]:
    """Return what an object adds to a digest, and the attributes that count too."""
    if is_data(value) and size_of_data(value) > _MOST_READ:
        return _digest_of_large(value), []
    entry = entries_of([Slot("", value)], {}, shortcuts=Shortcuts(limit=1)).get("")
    name = str(getattr(value, "__qualname__", "")) if callable(value) else ""
    attributes = attributes_without_caches(value).values() if entry and entry.form == "object" else ()
    return (type(value).__name__, name, entry and entry.digest), [*attributes]


def _digest_of_large(data: Any) -> object:
    if not isinstance(data, np.ndarray):
        return checksum_of_data(data)
    return data.shape, data.dtype.hasobject or checksum(data.flat[:: data.size // _SAMPLES + 1])
