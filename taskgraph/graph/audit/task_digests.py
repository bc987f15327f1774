"""Compute checksums of the attributes of a task, without its protected state."""

from __future__ import annotations

import io
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Iterator, Sequence
from concurrent.futures import Future
from itertools import accumulate
from types import SimpleNamespace
from typing import Any
from weakref import ProxyTypes

import numpy as np
from numpy.lib.array_utils import byte_bounds
from numpy.typing import NDArray

from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.tasks.task import Task
from taskgraph.graph.audit.attribute_watch import attributes_of_task
from taskgraph.graph.audit.helpers import is_helper
from taskgraph.graph.objects import ProtectedObjects
from taskgraph.graph.replicated import ReplicatedObject, replicated_of
from taskgraph.state.adapter import SCRATCH_OBJECTS
from taskgraph.state.attributes import lasting_attributes
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import VERSION, ContentReader, Part, is_internal_to_library
from taskgraph.state.digest import checksum
from taskgraph.state.entries import Shortcuts, Slot, entries_of
from taskgraph.state.kinds import is_data, kind_of, size_of_data
from taskgraph.state.mapped import is_on_disk
from taskgraph.state.reopened import can_be_reopened
from taskgraph.state.walk import Rules, walk

Digests = dict[str, int]
"""A checksum for each path within an attribute. The path of the attribute itself is empty."""


class TaskDigests:
    """Computes the checksums for one task.

    Parameters
    ----------
    arrays, objects
        The task's protected arrays, and its other protected objects.
    replicated
        The task's replicated objects.
    complete
        Whether to read every element of large objects instead of a sample. Only complete digests can be compared with
        those of another copy of the task.
    version, marks_internals, skips_noise
        See `ContentReader`.

    Attributes
    ----------
    with_disk_arrays
        The attributes in which `of_all` has found a writable array on disk. Checksums do not cover its elements.
    unreadable
        The attributes in which the last `of_all` found an object whose changes checksums cannot detect, each with the
        class of one such object. If several tasks share a cache and such an object, possibly only the first lists it.
    """

    def __init__(
        self,
        task: object,
        arrays: Sequence[NDArray[Any]],
        objects: Iterable[object],
        replicated: Sequence[ReplicatedObject] = (),
        *,
        complete: bool = False,
        version: int = VERSION,
        marks_internals: bool = False,
        skips_noise: bool = False,
    ) -> None:
        self._version, self._marks_internals, self._skips_noise = version, marks_internals, skips_noise
        self._task, self._is_complete = task, complete
        # The views keep their arrays alive, so ids suffice. Another reference would hide that the task has dropped one.
        self._views, self._arrays = arrays, {id(array.base) for array in arrays if array.base is not None}
        self._memory = [byte_bounds(array) for array in arrays]
        self._protected: dict[int, tuple[int, object]] = {}  # keeps the objects alive, so that no id is used twice
        self._starts: list[int] = []
        self._ends: list[int] = []
        """For each entry of `_starts`, the highest end of any protected range that starts there or below."""
        self._replicated = replicated
        self.with_disk_arrays: set[str] = set()
        self.unreadable: dict[str, type] = {}
        self._meets_disk_array = False
        self.add_protected([*objects, *(one.value for one in replicated)])

    def add_protected(self, objects: Iterable[object]) -> None:
        """Exclude some objects from now on, and everything that is reachable from them."""
        roots = {str(index): value for index, value in enumerate(objects)}
        for _, value, _ in walk(roots, Rules(refuses=False), (type(self._task),)) if roots else ():
            self._protected.setdefault(id(value), (len(self._protected), value))
            if (array := numbers_of(value)) is not None:
                self._memory.append(byte_bounds(array))
        self._memory.sort()
        self._starts = [start for start, _ in self._memory]
        self._ends = list(accumulate((end for _, end in self._memory), max))

    def is_protected(self, value: object) -> bool:
        """Return whether an object is protected, or is a view of protected memory."""
        if id(value) in self._protected or id(value) in self._arrays or self._is_replicated(value):
            return True
        array = numbers_of(value) if self._memory else None
        if array is None:
            return False
        low, high = byte_bounds(array)
        below = bisect_right(self._starts, low)
        return below > 0 and high <= self._ends[below - 1]

    def _is_replicated(self, value: object) -> bool:
        """Return whether a value is currently a replicated object. An update may have replaced the original one."""
        return bool(self._replicated) and any(one.has(value) for one in self._replicated)

    def of_attribute(self, name: str) -> Digests:
        """Return the checksums of an attribute. They are empty if it is missing, or is taskgraph's, like a context."""
        attributes = attributes_of_task(self._task)
        return self._of_value(attributes[name], Cache()) if name in attributes else {}

    def exempt_paths(self, name: str, *, with_protected: bool) -> list[str]:
        """Return the paths within an attribute that lead to scratch objects, and optionally to protected ones."""
        return [
            path
            for path, value, _ in self._parts(name)
            if id(value) in SCRATCH_OBJECTS or (with_protected and self.is_protected(value))
        ]

    def helpers(self, name: str) -> dict[str, object]:
        """Return the objects within an attribute whose own attributes can be watched, by path."""
        return {path: value for path, value, _ in self._parts(name) if is_helper(value)}

    def paths_of_files(self, name: str) -> set[str]:
        """Return the paths within an attribute that lead to files which are open for writing."""
        return {path for path, value, _ in self._parts(name) if is_output(value)}

    def disk_arrays(self, name: str) -> dict[str, object]:
        """Return the writable arrays on disk within an attribute that are neither protected nor scratch, by path."""
        arrays = ((path, value) for path, value, _ in self._parts(name) if is_on_disk(value))
        return {path: one for path, one in arrays if id(one) not in SCRATCH_OBJECTS and not self.is_protected(one)}

    def private_paths(self, name: str) -> list[str]:
        """Return the paths within an attribute that lead to private attributes of libraries' objects."""
        values = {path: value for path, value, _ in self._parts(name)}
        holders = {path for path, value in values.items() if is_internal_to_library(value, False)}
        splits = (path.rpartition("._") for path in values)
        return [
            holder + dot + rest for holder, dot, rest in splits if dot and holder in holders and rest.isidentifier()
        ]

    def of_all(self, cache: Cache | None = None) -> dict[str, Digests]:
        """Return the checksums of each attribute."""
        cache = Cache() if cache is None else cache
        digests, self.unreadable = {}, {}
        for name, value in attributes_of_task(self._task).items():
            self._meets_disk_array = False
            cache.unreadable.clear()
            digests[name] = self._of_value(value, cache)
            if cache.unreadable:
                self.unreadable[name] = cache.unreadable[0]
            if self._meets_disk_array:
                self.with_disk_arrays.add(name)
        return digests

    def of_unprotected(self, cache: Cache) -> dict[str, Digests]:
        """Return the checksums of each attribute that is not itself a protected object."""
        attributes = attributes_of_task(self._task).items()
        return {name: self._of_value(value, cache) for name, value in attributes if not self.is_protected(value)}

    def with_values(self, cache: Cache) -> Iterator[tuple[str, Sequence[Part]]]:
        """Yield the name of each attribute, with the path, the value and the checksum of each of its parts."""
        for name, value in attributes_of_task(self._task).items():
            yield name, self._read(value, cache)

    def parts_of(self, name: str, cache: Cache | None = None) -> Iterable[tuple[str, object, int]]:
        """Return the path, the value and the checksum of each part of one attribute, or nothing if it is missing."""
        attributes = attributes_of_task(self._task)
        return self._read(attributes[name], cache or Cache()) if name in attributes else ()

    def _read(self, value: object, cache: Cache) -> Sequence[Part]:
        # Most attributes are protected arrays or numbers, and a rank may have thousands of tasks.
        if (id(value) in self._arrays and id(value) not in self._protected) or self._is_replicated(value):
            return [("", value, 0)]
        if type(value) in (int, float, str, bool) and (digest := checksum_of_atoms((value,))):
            return [("", value, digest)]
        return self._contents(cache).parts(value)

    def _of_value(self, value: object, cache: Cache) -> Digests:
        parts = self._read(value, cache)
        return cache.once(parts, "by path", self._by_path) if len(parts) > 1 else self._by_path(parts)

    def _by_path(self, parts: Iterable[Part]) -> Digests:
        digests: Digests = {}
        for path, _, digest in parts:
            # A closure's cell and its content have the same path. Scans leave the content out, because watching cannot
            # tell whether the function overwrites it before reading it.
            if self._is_complete or path not in digests:
                digests[path] = digest
        return digests

    def _parts(self, name: str) -> Iterator[tuple[str, object, int]]:
        attributes = attributes_of_task(self._task)
        if name in attributes:
            yield from self._contents(Cache()).by_path(attributes[name])

    def _contents(self, cache: Cache) -> ContentReader:
        summarized = [ids for ids in (self._protected, SCRATCH_OBJECTS) if ids]
        return ContentReader(
            complete=self._is_complete,
            summary=self._summary,
            summarized=summarized,
            summarized_arrays=self._arrays,
            cache=cache,
            version=self._version,
            marks_internals=self._marks_internals,
            skips_noise=self._skips_noise,
        )

    def _summary(self, value: Any) -> int | None:
        """Return a stand-in checksum for a value whose content must not be read, or None for any other value."""
        if id(value) in self._protected:
            # The position lets a scan see that a name has switched between two protected objects. It may differ in
            # another copy of the task, since updates can add parts to a replicated object.
            return 0 if self._is_complete and self._version > 1 else self._protected[id(value)][0]
        if id(value) in SCRATCH_OBJECTS:
            return 0
        if is_output(value):
            return checksum(value.tell())
        self._meets_disk_array = self._meets_disk_array or (not self._is_complete and is_on_disk(value))
        # Each task is audited separately, and reading a future could block.
        return 0 if isinstance(value, Task | Future) or self.is_protected(value) else None


def protected_objects(replica: Replica) -> Iterable[object]:
    """Return the protected objects of a task, other than its arrays."""
    return replica.objects.roots if isinstance(replica.objects, ProtectedObjects) else ()


def only_fills(before: Digests, after: Digests, *blanks: object) -> bool:
    """Return whether each part that has changed was previously missing, or was one of `blanks`."""
    digests = [TaskDigests(SimpleNamespace(blank=one), (), ()).of_attribute("blank")[""] for one in blanks]
    return all(before[path] in digests for path in differing(before, after, only_common=True))


def digests_of(replica: Replica, *, of_init: bool = False) -> TaskDigests:
    """Return the `TaskDigests` of a task, for scans or, with `of_init`, for comparing two runs of its `init`."""
    objects, replicated = protected_objects(replica), replicated_of(replica.framework)
    return TaskDigests(replica.task, replica.arrays, objects, replicated, complete=of_init, marks_internals=of_init)


def is_output(value: object) -> bool:
    """Return whether a value is a file that is open for writing."""
    return isinstance(value, io.IOBase) and can_be_reopened(value)


def numbers_of(value: object) -> NDArray[Any] | None:
    """Return the memory of an array or a tensor, or None if it has none on the host."""
    kind = kind_of(value) if type(value) not in ProxyTypes and is_data(value) else None
    memory = None if kind is None else kind.memory(value)
    return memory.array if memory is not None and memory.array.size else None


# ---- the digests of version 0, whose rules and limits must not change ----


def sampled_digests(task: Task) -> dict[str, Digests]:
    """Return the checksums of each attribute in the form that the earliest checkpoints store."""
    shortcuts, digests = Shortcuts(_sampled_summary, lasting_attributes, 10_000), {}
    for name, value in attributes_of_task(task).items():
        entries = entries_of([Slot("", value)], {}, shortcuts=shortcuts)
        digests[name] = {path: entry.digest for path, entry in entries.items()}
    return digests


def _sampled_summary(value: Any) -> int | None:
    if id(value) in SCRATCH_OBJECTS or isinstance(value, Task | Future | np.memmap):
        return 0
    if is_output(value):
        return checksum(value.tell())
    if isinstance(value, list | tuple | dict | set | deque) and len(value) > 10_000:
        return len(value)
    if size_of_data(value) > 16 << 20:
        array = numbers_of(value)
        return 0 if array is None else checksum(array.flat[:: array.size // 4096 | 1])
    return None
