"""Compute checksums of the attributes of a task, without its protected state, at a bounded cost."""

from __future__ import annotations

import io
from bisect import bisect_right
from collections import deque
from collections.abc import Iterable, Sequence
from concurrent.futures import Future
from itertools import accumulate
from typing import Any

import numpy as np
from numpy.lib.array_utils import byte_bounds
from numpy.typing import NDArray

from taskgraph.graph.attribute_watch import attributes_of_task
from taskgraph.graph.objects import ProtectedObjects
from taskgraph.snapshots.replica import Replica
from taskgraph.state.adapter import SCRATCH_OBJECTS
from taskgraph.state.attributes import lasting_attributes
from taskgraph.state.digest import checksum
from taskgraph.state.entries import Entry, Shortcuts, Slot, entries_of
from taskgraph.state.kinds import is_data, kind_of, size_of_data
from taskgraph.state.reopened import can_be_reopened
from taskgraph.state.walk import Rules, walk
from taskgraph.tasks.task import Task

Digests = dict[str, int]
"""A checksum for each path within an attribute. The path of the attribute itself is empty."""

MAX_VALUES = 10_000
"""So many values of an attribute are compared, the nearest first. Of a longer container only the length is."""
MAX_BYTES = 16 << 20
"""Of a larger array only a sample is compared."""
_SAMPLE = 4096


class TaskDigests:
    """Computes the checksums for one task.

    Parameters
    ----------
    arrays, objects
        Its protected arrays, and its other protected objects.
    """

    def __init__(self, task: object, arrays: Sequence[NDArray[Any]], objects: Iterable[object]) -> None:
        self._task = task
        self._memory = [byte_bounds(array) for array in arrays]
        self._protected: dict[int, tuple[int, object]] = {}  # keeps the objects alive, so that no id is used twice
        self._starts: list[int] = []
        self._ends: list[int] = []
        """For each start, the highest end of the memory that starts there or below."""
        self.add_protected(objects)

    def add_protected(self, objects: Iterable[object]) -> None:
        """Leave out some objects from now on, and all that they lead to."""
        roots = {str(index): value for index, value in enumerate(objects)}
        for _, value, _ in walk(roots, Rules(refuses=False), (type(self._task),)):
            self._protected.setdefault(id(value), (len(self._protected), value))
            if (array := _numbers_of(value)) is not None:
                self._memory.append(byte_bounds(array))
        self._memory.sort()
        self._starts = [start for start, _ in self._memory]
        self._ends = list(accumulate((end for _, end in self._memory), max))

    def is_protected(self, value: object) -> bool:
        """Return whether an object is protected, or shows memory that is."""
        if id(value) in self._protected:
            return True
        array = _numbers_of(value)
        if array is None:
            return False
        low, high = byte_bounds(array)
        below = bisect_right(self._starts, low)
        return below > 0 and high <= self._ends[below - 1]

    def of_attribute(self, name: str) -> Digests:
        """Return the checksums of an attribute. They are empty if it is missing, or if it is ours, as a context is."""
        return {path: entry.digest for path, entry in self._entries(name).items()}

    def exempt_paths(self, name: str, *, with_protected: bool) -> list[str]:
        """Return the paths within an attribute that lead to scratch objects, and perhaps those to protected ones."""
        values = ((path, entry.slot.value) for path, entry in self._entries(name, digests=False).items())
        return [
            path
            for path, value in values
            if id(value) in SCRATCH_OBJECTS or (with_protected and self.is_protected(value))
        ]

    def paths_of_files(self, name: str) -> set[str]:
        """Return the paths within an attribute that lead to files which are open for writing."""
        return {path for path, entry in self._entries(name, digests=False).items() if _is_output(entry.slot.value)}

    def of_all(self) -> dict[str, Digests]:
        """Return the checksums of each attribute."""
        return {name: self.of_attribute(name) for name in attributes_of_task(self._task)}

    def _entries(self, name: str, *, digests: bool = True) -> dict[str, Entry]:
        attributes = attributes_of_task(self._task)
        if name not in attributes:
            return {}
        shortcuts = Shortcuts(self._summary, lasting_attributes, MAX_VALUES)
        return entries_of([Slot("", attributes[name])], {}, digests=digests, shortcuts=shortcuts)

    def _summary(self, value: Any) -> int | None:
        """Return a checksum of a value that is not to be read as a whole, or None."""
        if id(value) in self._protected:
            return self._protected[id(value)][0]  # so that a name which switches between two of them has changed
        if id(value) in SCRATCH_OBJECTS:
            return 0
        if _is_output(value):
            return checksum(value.tell())
        if isinstance(value, Task | Future | np.memmap):  # a task is looked at itself; the others could take any time
            return 0
        if self.is_protected(value):
            return 0
        if isinstance(value, list | tuple | dict | set | deque) and len(value) > MAX_VALUES:
            return len(value)
        if size_of_data(value) > MAX_BYTES:
            array = _numbers_of(value)
            return 0 if array is None else checksum(array.flat[:: array.size // _SAMPLE | 1])
        return None


def protected_objects(replica: Replica) -> Iterable[object]:
    """Return the protected objects of a task that are no arrays."""
    return replica.objects.roots if isinstance(replica.objects, ProtectedObjects) else ()


def digests_of(replica: Replica) -> TaskDigests:
    """Return what computes the checksums of a task."""
    return TaskDigests(replica.task, replica.arrays, protected_objects(replica))


def _is_output(value: object) -> bool:
    return isinstance(value, io.IOBase) and can_be_reopened(value)


def _numbers_of(value: object) -> NDArray[Any] | None:
    """Return the memory of an array or a tensor, or None if it has none on the host."""
    kind = kind_of(value) if is_data(value) else None
    memory = None if kind is None else kind.memory(value)
    return memory.array if memory is not None and memory.array.size else None
