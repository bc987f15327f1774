"""Read a task's state from a checkpoint in pieces: first without its large arrays, then those of one loop at a time.

A job that resumes on another number of ranks needs only a part of each old rank's file. It restores one loop at a time,
and an added rank reads only the arrays that it does not receive from other ranks.
"""

from __future__ import annotations

import mmap
from collections.abc import Callable, Container, Iterator, Sequence
from typing import Any

from taskgraph.core.checkpoints.blocks import BLOCK
from taskgraph.core.checkpoints.file import LOOP, Reader
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.summary import Summary
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import TaskId
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.resume.task_state import TaskState
from taskgraph.state.objects.packed import from_parts
from taskgraph.state.saving.pickling import StateUnpickler


class _InFile(NamedTuple):
    """A placeholder for an array that has not been read, with the number of its part in the file."""

    part: int


class _Parts(Sequence[Any]):
    """A sequence of parts of a file, each of which is read only when it is accessed."""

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
    """Load a state without its loops' large arrays. Any other, as in a random generator, takes a second pass."""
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
    """Return the state of a task without the large values of its loops. Use `read_mark` to restore a loop.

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
    """Return the mark of one loop of a task, including its large values.

    Parameters
    ----------
    choose
        Selects that mark from the task's state.
    left_out
        The indices of large values to skip. They are replaced by untouched pages of zeros, which take no memory.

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
