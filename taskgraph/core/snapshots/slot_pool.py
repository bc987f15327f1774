"""The slots in which one process writes the snapshots of one task.

Slots are allocated at the start of the job, so that a lack of memory is reported early. After a failure, they are
allocated when they are first written. Only one process writes to a slot. If that process dies, another one may take the
slot over once it is free.

The state of a loop has no fixed size. A loop with large state announces each snapshot (`SlotPool.is_ready`), and only
the slots that it really needs are allocated, in the background.

Within a slot, the space that is set aside for one part of a snapshot is called its *room*.
"""

from __future__ import annotations

import itertools
import weakref
from collections.abc import Iterable, Sequence
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph import thresholds, trace
from taskgraph._native.snapshots import slots as native
from taskgraph._native.snapshots.blocks import Blocks
from taskgraph.core.snapshots.pages import Warming, whole_pages
from taskgraph.core.snapshots.slot_file import Form, SlotMemory, StoredSnapshot, free_bytes, no_room
from taskgraph.core.snapshots.slot_space import check_space, claim_space, claim_space_to_resume
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId

_PAGE = 4096
"""The step by which rooms grow, whatever the page size of the machine."""
_LINE = 64


@dataclass(slots=True, eq=False)
class OwnSlot:
    """A slot of this process, and the last snapshot that was completed in it.

    Attributes
    ----------
    warm
        The number of its bytes that are mapped. A slot that was taken over from a dead process may be larger.
    readers
        The arrays that are views of the slot. No snapshot is written to it while any of them is alive.
    """

    blocks: Blocks
    warm: int
    snapshot: StoredSnapshot | None = None
    readers: Sequence[weakref.ref[NDArray[Any]]] = ()

    @property
    def is_read(self) -> bool:
        """Whether any of its `readers` is alive."""
        return any(reader() is not None for reader in self.readers)

    def show(self, arrays: Sequence[NDArray[Any] | DeviceMemory], memories: Iterable[memoryview]) -> list[NDArray[Any]]:
        """Return views of this slot that are shaped like `arrays`, one in each of `memories`, and make them readers."""
        shown = [shaped_like(array, memory) for array, memory in zip(arrays, memories, strict=True)]
        self.readers = list(map(weakref.ref, shown))
        return shown


def shaped_like(array: NDArray[Any] | DeviceMemory, memory: memoryview) -> NDArray[Any]:
    """Return a view of the start of `memory` with the shape, dtype and order of a contiguous array."""
    if isinstance(array, DeviceMemory):
        return np.ndarray(array.nbytes, np.uint8, memory)
    return np.ndarray(array.shape, array.dtype, memory, order="C" if array.flags.c_contiguous else "F")


class _Coming(NamedTuple):
    """A slot in state MAKING, whose pages are being mapped."""

    slot: int
    size: int
    warming: Warming


class SlotPool:
    """Allocates, enlarges and releases the slots of one task: its `SnapshotMemory`. One thread at a time may use it."""

    def __init__(self, slots: SlotDir, task: TaskId, form: Form, block: int) -> None:
        self._slots = slots
        self._table = slots.table
        self._task = task
        self._block = block
        self._rooms: tuple[int, ...] = (*form.sizes, *[0] * form.variable)  # byte strings get room when written
        self.own: dict[int, OwnSlot] = {}
        self._coming: _Coming | None = None
        self._newest: tuple[int, dict[int, int]] = -1, {}
        self._had_surplus = False

    def reserve(self, count: int, *, at_once: bool = True) -> None:
        """Make sure that the host has `count` slots for the task. Without `at_once`, only check that they would fit.

        Complete snapshots of dead processes count, because their slots can be taken over once they are free.

        Raises
        ------
        UsageError
            The host's shared memory has no room for them. The pool is then closed.
        """
        try:
            self._reserve(count, at_once)
        except UsageError:
            self.close()
            raise

    def _reserve(self, count: int, at_once: bool) -> None:
        self._adopt()
        coming = [one for one in self._slots.inventory(self._task) if self._slots.is_gone(self._table.owner(one.slot))]
        missing = count - len(self.own) - len(coming)
        size = Blocks.size(self._block, self._rooms)
        if missing > 0 and missing * size > free_bytes(self._slots.path):
            raise no_room(self._slots.path, missing * size, f"for {missing} snapshots of task {self._task}")
        if at_once:
            for _ in range(missing):
                self._add()

    def _adopt(self) -> None:
        """Take over this task's free slots whose writers are dead, until the pool is full."""
        for index, cycle, owner in self._table.others(self._task):
            if len(self.own) >= self._slots.room:
                return
            if self._slots.is_gone(owner) and self._table.take(index, cycle, self._slots.owner):
                self._make(index)

    def _add(self) -> int:
        index = self._new()
        self._make(index)
        return index

    def _new(self) -> int:
        """Return a new slot in state MAKING."""
        index = self._table.add(self._task, self._slots.owner)
        if index < 0:
            raise UsageError(
                f"no snapshot slot is free for task {self._task}: all {self._table.capacity} slots of this host are in "
                f"use; "
                "run fewer tasks on it"
            )
        return index

    def _make(self, index: int, warm: int = 0) -> None:
        """Give a slot in state MAKING enough memory. Its existing memory is reused if that is large enough."""
        size = Blocks.size(self._block, self._rooms)
        try:
            memory = self._memory(index)
            if memory.size < size:
                self._place(index, SlotMemory(0, 0, 0))  # first, so that the host never needs both
                memory, warm = self._place(index, self._slots.files.allocate(size)), 0
            mapped = self._slots.files.map(memory)
            if warm < size:
                self._slots.files.map_pages(memory._replace(size=size))
            blocks = Blocks(mapped, memory.start, memory.size, self._block, self._rooms)
            self.own[index] = OwnSlot(blocks, max(warm, size))
        except BaseException:
            self._slots.drop(index)
            raise
        self._table.settle(index)

    def _memory(self, index: int) -> SlotMemory:
        return SlotMemory(*self._table.memory(index))

    def _place(self, index: int, memory: SlotMemory) -> SlotMemory:
        before = self._memory(index)
        self._table.place(index, *memory)
        if before.size:
            self._slots.files.release(before)
        return memory

    def _take(self, index: int) -> OwnSlot:
        """Put a free slot into state MAKING."""
        if not self._table.take(index, self._table.look(index)[2], self._slots.owner):
            raise RuntimeError(f"slot {index} of task {self._task} was changed by another process")
        return self.own.pop(index)

    def _free(self) -> list[int]:
        """Return the free slots, in ascending order of size."""
        free = (index for index, own in self.own.items() if self._table.is_free(index) and not own.is_read)
        return sorted(free, key=lambda index: (self._memory(index).size, self.own[index].warm))

    def ready(self, lengths: Sequence[int]) -> int:
        """Return a free slot with room for parts of these lengths.

        Call this only while the host holds fewer snapshots of the task than the maximum. Then there is a free slot, or
        one can be made.

        Raises
        ------
        UsageError
            There is not enough space.
        """
        for index, own in self.own.items():
            if self._table.is_free(index) and own.blocks.fits(lengths) and not (own.readers and own.is_read):
                return index
        if self._coming is not None:
            self._finish(self._coming)
        index, warm = self._most_promising()
        self._rooms = _rooms_for(lengths, self._rooms, self._block, warm)
        self._make(index, warm)
        return index

    def _most_promising(self) -> tuple[int, int]:
        """Return the largest free slot or a new one, in state MAKING, and the number of its bytes that are mapped."""
        self._adopt()
        free = self._free()
        return (free[-1], self._take(free[-1]).warm) if free else (self._new(), 0)

    def abandon(self, index: int, views: Sequence[NDArray[Any]]) -> None:
        """Release a slot that was begun but not completed. Its memory is not reused while any of `views` is alive."""
        if self.own.pop(index, None) is not None:
            self._slots.drop(index, views)

    # ---- for a large state ----

    def claim(self, nbytes: int, copies: int, *, is_certain: bool) -> None:
        """Raise `UsageError` unless the host has room for `copies` snapshots of this size, besides other tasks'."""
        claim_space(self._slots.path, self._task, nbytes, copies, is_certain=is_certain)
        self._slots.has_new_claim = True

    def claim_to_resume(self, nbytes: int, *, has_variables: bool) -> None:
        """Raise `UsageError` unless the host has room for a task whose checkpoint has this size."""
        if nbytes > thresholds.LARGE_STATE:
            claim_space_to_resume(self._slots.path, self._task, nbytes, 0 if has_variables else nbytes)
            self._slots.has_new_claim = True

    @property
    def is_coming(self) -> bool:
        """Whether the memory that `is_ready` has requested is still being allocated."""
        return self._coming is not None and not self._coming.warming.is_done

    def is_ready(self, nbytes: int) -> bool:
        """Return True if there is memory for a snapshot of this size. If not, start allocating it."""
        needed = nbytes + nbytes // 512 + (1 << 20)  # with hashes, and with the rest of the task's state
        if self.is_coming:
            return False
        if self._coming is not None:
            self._finish(self._coming)
        fitting = [index for index in self._free() if self.own[index].warm >= needed]
        if len(fitting) > 1 and self._had_surplus:  # a spare slot, left over from the writing of a checkpoint
            self._take(fitting[0])
            self._slots.drop(fitting[0])
        self._had_surplus = len(fitting) > 1
        if fitting or len(self._slots.inventory(self._task)) >= self._slots.room:  # a commit will free one
            return True
        self._begin(needed)
        return False

    def _begin(self, needed: int) -> None:
        trace.took("slot made in the background")
        index, _ = self._most_promising()
        memory = self._memory(index)
        try:
            if memory.size < needed:
                size = whole_pages(needed + needed // 64)
                check_space(self._slots.path, self._task, size, memory.size)
                memory = self._place(index, self._slots.files.set_aside(size))
            self._coming = _Coming(index, memory.size, self._slots.files.warm(memory))
        except BaseException:
            self._slots.drop(index)
            raise

    def _finish(self, coming: _Coming) -> None:
        self._coming = None
        try:
            coming.warming.wait()
        except OSError as error:
            self._slots.drop(coming.slot)
            raise no_room(self._slots.path, coming.size, str(error.strerror)) from error
        self._settle(coming.slot, coming.size)

    def _settle(self, index: int, warm: int) -> None:
        """Mark a slot as free, with its memory not yet divided into rooms."""
        memory = self._memory(index)
        self.own[index] = OwnSlot(Blocks(self._slots.files.map(memory), *memory[1:], self._block, ()), warm)
        self._table.settle(index)

    def copy(self, arrays: Sequence[NDArray[Any] | DeviceMemory]) -> list[NDArray[Any]] | None:
        """Copy contiguous arrays into a free slot, which stays in use while the copies are alive.

        Returns None if no free slot is large enough.
        """
        if self._coming is not None:
            self._finish(self._coming)
        starts = [0, *itertools.accumulate(-(-array.nbytes // _LINE) * _LINE for array in arrays)]
        index = next((index for index in self._free() if self.own[index].warm >= starts[-1]), None)
        if index is None:
            return None
        self._settle(index, self._take(index).warm)  # so that it forgets which blocks it holds
        memory = self._memory(index)
        mapped = memoryview(self._slots.files.map(memory))[memory.start :]
        copies = self.own[index].show(arrays, (mapped[start:] for start in starts[:-1]))
        for copy, array in zip(copies, arrays, strict=True):
            if isinstance(array, DeviceMemory):
                array.read_into(copy)
            else:
                copy[...] = array
        return copies

    def note_parts(self, index: int, parts: Sequence[object]) -> None:
        """Note the objects from which a slot has just been written."""
        self._newest = index, {id(part): at for at, part in enumerate(parts)}

    def saved(self, arrays: Sequence[NDArray[Any]]) -> list[NDArray[Any]] | None:
        """Return the last snapshot's copies of these same array objects, or None. They stay unchanged while alive."""
        index, places = self._newest
        if index not in self.own or any(id(array) not in places for array in arrays):
            return None
        contents = self.own[index].blocks.contents()
        return self.own[index].show(arrays, (contents[places[id(array)]] for array in arrays))

    def close(self) -> None:
        """Release the slots. Complete snapshots stay until a commit frees them; all other memory is freed now."""
        if self._coming is not None:
            self._coming.warming.cancel()
            self._slots.drop(self._coming.slot)
            self._coming = None
        for index, own in self.own.items():
            if own.is_read:  # still in use, so leave it until the process exits
                continue
            if self._table.look(index)[0] == native.WHOLE:
                self._table.disown(index)
            else:
                self._slots.drop(index)
        self.own.clear()


def _rooms_for(lengths: Sequence[int], before: Sequence[int], block: int, warm: int) -> tuple[int, ...]:
    """Return rooms for parts of these lengths. Parts that have grown get extra space, unless that costs too much."""
    before = (*before, *[0] * (len(lengths) - len(before)))
    generous = tuple(_room(length, room) for length, room in zip(lengths, before, strict=False))
    size, least = Blocks.size(block, generous), Blocks.size(block, lengths)
    is_cheap = size <= warm or (least > warm and size - least <= max(thresholds.LARGE_STATE, least // 4))
    return generous if is_cheap else tuple(lengths)


def _room(length: int, room: int) -> int:
    if length <= room:
        return room
    return -(-(length + length // 4) // _PAGE) * _PAGE if room else length
