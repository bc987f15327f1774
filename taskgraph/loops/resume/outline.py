"""Read the state of a task from a checkpoint without the large arrays of its loops, and these one loop at a time.

A job on another number of ranks needs of an old rank's file only a part: one of its loops at a time, and on an added
rank only the arrays that other ranks do not send.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any, NamedTuple

from taskgraph.core.checkpoints.blocks import BLOCK
from taskgraph.core.checkpoints.file import LOOP, Reader
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.summary import Summary
from taskgraph.ids import TaskId
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.resume.task_state import TaskState
from taskgraph.state.packed import from_parts
from taskgraph.state.pickling import StateUnpickler


class _InFile(NamedTuple):
    """Stands for an array that is not read yet."""

    part: int


class _Parts(Sequence[Any]):
    """Some parts of a file, each read when it is asked for."""

    def __init__(self, reader: Reader, numbers: Sequence[int]) -> None:
        self._reader, self.numbers = reader, numbers

    def __len__(self) -> int:
        return len(self.numbers)

    def __getitem__(self, index: Any) -> Any:
        return self._reader.read(self.numbers[index])


class _OutlineUnpickler(StateUnpickler):
    """Loads a `TaskState` with an `_InFile` in place of each large array, except for the parts in `wanted`."""

    def __init__(self, reader: Reader, wanted: Container[int] = ()) -> None:
        first = reader.head.parts.index(LOOP)
        first += Summary.is_in(reader.read(first))
        numbers: list[Any] = [*range(first + 1, len(reader.head.parts))]
        pickled, ordered = from_parts([reader.read(first), *numbers])
        self._parts = _Parts(reader, ordered)  # type: ignore[arg-type]
        self._lengths, self._wanted = reader.head.lengths, wanted
        self.unread: set[int] = set()
        super().__init__((pickled, self._parts))

    def persistent_load(self, name: Any) -> object:
        match name:
            case (_, int(index), _, tuple(), "C" | "F"):
                part = self._parts.numbers[index]
                if self._lengths[part] >= BLOCK and part not in self._wanted:
                    self.unread.add(part)
                    return _InFile(part)
        return super().persistent_load(name)


def _load(reader: Reader) -> TaskState:
    """Return a state in which only the values of loops are unread. A generator may have a large array too."""
    unpickler = _OutlineUnpickler(reader)
    state: TaskState = unpickler.load()
    if others := unpickler.unread.difference(_unread_values(state)):
        state = _OutlineUnpickler(reader, others).load()
    return state


def _unread_values(state: TaskState) -> Iterator[int]:
    for mark in filter(None, (*state.marks, state.next_step)):
        values: Sequence[object] = mark.state.large
        yield from (value.part for value in values if isinstance(value, _InFile))
    if state.at_end is not None:
        yield from _unread_values(state.at_end)


def read_outline(store: CheckpointStore, manifest: Manifest, task: TaskId) -> TaskState:
    """Return the state of a task, with loops that cannot be restored: `read_mark` has their values.

    Raises
    ------
    CheckpointError
        The file cannot be read.
    """

    def read() -> TaskState:
        with store.open_task(manifest, task) as reader:
            return _without_values(_load(reader))

    return store.patiently(read)


def _without_values(state: TaskState) -> TaskState:
    def bare(mark: Any) -> Any:
        return mark and mark._replace(state=mark.state._replace(large=(), shared=()))

    return state._replace(
        marks=tuple(map(bare, state.marks)),
        next_step=bare(state.next_step),
        at_end=state.at_end and _without_values(state.at_end),
    )


def read_mark(
    store: CheckpointStore,
    manifest: Manifest,
    task: TaskId,
    choose: Callable[[TaskState], Mark],
    left_out: Container[int] = (),
) -> Mark:
    """Return one loop of a task, with its values.

    Parameters
    ----------
    choose
        Returns the mark of that loop.
    left_out
        The indices of large values that are not read. Zeros stand in for them, which take no memory.

    Raises
    ------
    CheckpointError
        The file cannot be read.
    """

    def memory_of(reader: Reader, index: int, value: Any) -> Any:
        if not isinstance(value, _InFile):
            return value
        memory = mmap.mmap(-1, reader.head.lengths[value.part], mmap.MAP_PRIVATE)
        if index not in left_out:
            reader.read_into(value.part, memoryview(memory))
        return memory

    def read() -> Mark:
        with store.open_task(manifest, task) as reader:
            mark = choose(_load(reader))
            large = tuple(memory_of(reader, index, value) for index, value in enumerate(mark.state.large))
        return mark._replace(state=mark.state._replace(large=large))

    return store.patiently(read)
