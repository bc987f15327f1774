"""Take cheap readings of an object's attributes, to detect within one process whether they have changed.

A *reading* is a checksum or a sample that changes when a value does. Unlike the samples of
`taskgraph.state.comparing.excerpts`, readings ignore how a class defines its saved state: they call neither registered
functions nor a ``__getstate__`` that is written in Python.
"""

from __future__ import annotations

import collections
import io
import pickle
from collections.abc import Container, Iterable, Mapping
from contextlib import suppress
from itertools import islice
from typing import Any

import numpy as np
import xxhash

from taskgraph.core.system.origin import is_standard
from taskgraph.core.tasks.framework import size_of_part
from taskgraph.data_classes import NamedTuple
from taskgraph.state.comparing.excerpts import MOST_DIGESTED, excerpt_of_data
from taskgraph.state.finding.digest import checksum
from taskgraph.state.finding.entries import Entry
from taskgraph.state.objects.draws import STREAMS
from taskgraph.state.objects.internals import is_foreign_compiled
from taskgraph.state.objects.kinds import is_data
from taskgraph.state.objects.random_state import is_of_process
from taskgraph.state.objects.views import base_of
from taskgraph.state.registry.adapter import SCRATCH_OBJECTS, Adapter, adapter_of
from taskgraph.state.registry.attributes import ATOMS, named, significant_attributes
from taskgraph.state.registry.kind import Parts
from taskgraph.state.saving.pickling import NO_TASK, StatePickler

_MOST_ITEMS, _MOST_VALUES = 200, 1000
"""The maximum number of items read per container, and of values read in all. The nearest values are read first."""
_MOST_COPIES = 32
_MOST_READ = 1 << 20
"""An array of more bytes than this is only sampled."""


class Reading(NamedTuple):
    """A reading of one value. `mark` changes with the value, and `is_bulk` is True for an array or compiled memory."""

    mark: object
    is_bulk: bool = False


def readings_of(parts: Parts, saved: Container[int], *, only_arrays: bool = False) -> dict[str, Reading]:
    """Return readings of `parts` and of the values reachable from them, by path. Skip objects with an id in `saved`."""
    todo, found, seen = collections.deque(parts), {}, set[int]()
    for _ in range(_MOST_VALUES):
        if not todo:
            break
        path, value = todo.popleft()
        if id(value) in seen or id(value) in saved or id(value) in SCRATCH_OBJECTS:
            continue
        with suppress(Exception), np.errstate(all="ignore"):  # a library may raise anything
            if is_data(value) or hasattr(type(value), "__dlpack__"):
                if not (isinstance(value, np.ndarray) and id(base_of(value)) in saved):
                    found[path] = Reading(excerpt_of_data(value, _MOST_READ), is_bulk=True)
            elif not only_arrays and (reading := _reading_of(value)):
                found[path] = reading
            else:
                seen.add(id(value))
                todo.extend((path + label, one) for label, one in islice(_parts_of(value), _MOST_ITEMS))
    return found


def _reading_of(value: Any) -> Reading | None:
    cls = type(value)
    if issubclass(cls, int | float | complex | np.number):
        return Reading(checksum(value))
    if cls in STREAMS and not is_of_process(value):
        return Reading(checksum(STREAMS[cls].hidden(value)))
    return Reading(digest_of_saved(value, {}), is_bulk=True) if is_foreign_compiled(cls) else None


def _parts_of(value: Any) -> Parts:
    cls = type(value)
    if issubclass(cls, dict):
        return ((f"[{key!r}]" if type(key) in (str, int) else f"[#{hash(key)}]", one) for key, one in dict.items(value))
    if cls in (list, collections.deque) or issubclass(cls, tuple):
        return ((f"[{at}]", one) for at, one in enumerate(value))
    adapter = adapter_of(cls)
    is_closed = issubclass(cls, ATOMS) or (is_standard(cls) and cls.__module__ != "types")
    return (
        () if is_closed or not (adapter == Adapter() or adapter.by_attributes) else named(significant_attributes(value))
    )


def digest_of_saved(value: object, paths: Mapping[int, str]) -> int | None:
    """Return a digest of what a snapshot would store for `value`. `paths` has the objects restored in place, by id.

    Return None if the value cannot be pickled, is very large, or is on a device.
    """
    stream, large = io.BytesIO(), list[Any]()
    with suppress(Exception):  # pickle raises errors of any type
        _Digester(stream, paths, NO_TASK, large, is_state=True).dump(value)
        is_on_host = all(isinstance(part, bytes | np.ndarray) for part in large)
        if is_on_host and stream.tell() + sum(map(size_of_part, large)) <= MOST_DIGESTED:
            parts = stream.getvalue(), *large
            return checksum([xxhash.xxh3_64_intdigest(one) if type(one) is bytes else checksum(one) for one in parts])
    return None


def digests_of_copies(entries: Iterable[Entry]) -> dict[str, int | None]:
    """Return digests of the first few compiled objects that a resume replaces by copies, by path.

    The result is empty unless `entries` contains at least two such objects.
    """
    slots = [one.slot for one in entries if one.kind is None and is_foreign_compiled(type(one.slot.value))]
    return {slot.path: digest_of_saved(slot.value, {}) for slot in slots[:_MOST_COPIES] if len(slots) > 1}


class _Digester(StatePickler):
    """A pickler that omits the ids of containers, which would differ because ``__getstate__`` creates new ones."""

    def _plain(self, value: Any) -> Any:
        return pickle.dumps(value, protocol=5)
