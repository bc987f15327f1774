"""Write the snapshots of one task, either from its arrays on a primary, or from received copies on a backup."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, TypeAlias

import numpy as np

from taskgraph import thresholds, trace
from taskgraph._native.snapshots import slots as native
from taskgraph._native.snapshots.blocks import Blocks
from taskgraph._native.snapshots.slotwriter import SlotWriter
from taskgraph.core.protocol.refusals import MOST_REFUSALS
from taskgraph.core.snapshots.slot_delta import DeltaHead, WrittenSnapshot
from taskgraph.core.snapshots.slot_file import Form, Part, StoredSnapshot
from taskgraph.core.snapshots.slot_pool import SlotPool
from taskgraph.core.snapshots.slots import Refusal, SlotDir
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import ProtocolFault
from taskgraph.ids import Epoch, Generation, TaskId

_Fill: TypeAlias = Callable[[Blocks, Blocks | None], bool]


_REFUSALS = {native.FENCED: Refusal.FENCED, native.HELD: Refusal.HELD, native.FULL: Refusal.FULL}


class Draft(NamedTuple):
    """The description of a snapshot to write. The fields are those of `StoredSnapshot`."""

    boundary: Epoch
    generation: Generation
    note: int
    lengths: tuple[int, ...]


class Landing:
    """A slot into which a copy is being received.

    Attributes
    ----------
    frames
        The memory for each run of blocks.
    is_open
        Whether the slot is neither complete nor given up.
    """

    def __init__(self, pool: SlotPool, index: int, cycle: int, frames: list[memoryview]) -> None:
        self._pool, self.index, self.cycle = pool, index, cycle
        self.frames = [np.frombuffer(frame, np.uint8) for frame in frames]
        self.is_open = True

    def give_up(self) -> None:
        """Release the slot, unless it is complete. MPI may keep writing to `frames` for as long as they are alive."""
        if self.is_open:
            self.is_open = False
            self._pool.abandon(self.index, self.frames)
            self.frames = []


class SnapshotWriter:
    """Writes the snapshots of one task on this host. Only one thread may use it.

    Parameters
    ----------
    slots
        The slots of this host.
    task
        The id of the task.
    form
        The form of its protected state.
    block
        The block size in bytes, a multiple of 1024 that is the same on all hosts. By default, `thresholds.BLOCK_BYTES`.
    reserves
        Whether to allocate all slots now. Otherwise `SlotPool.reserve` or the first write allocates them.

    Raises
    ------
    UsageError
        The host's shared memory has no room for all slots of the task.
    """

    def __init__(
        self, slots: SlotDir, task: TaskId, form: Form, *, block: int | None = None, reserves: bool = True
    ) -> None:
        self._slots = slots
        self._table = slots.table
        self.task = task
        self.form = form
        self._block = block or thresholds.BLOCK_BYTES
        self.pool = SlotPool(slots, task, form, self._block)
        if reserves:
            self.pool.reserve(slots.room)
        self._version = 0
        self.writer = SlotWriter(self._table, task, form.digest, slots.room)
        self._newest: StoredSnapshot | None = None
        self._before: StoredSnapshot | None = None  # the base of the newest, if `repeat` wrote that

    # ---- writing ----

    def write(
        self,
        boundary: Epoch,
        generation: Generation,
        parts: Sequence[Part | DeviceMemory],
        *,
        note: int = -1,
        base: StoredSnapshot | None = None,
    ) -> WrittenSnapshot | Refusal:
        """Copy the task's state into a slot, and find the blocks that have changed.

        Parameters
        ----------
        boundary, generation
            The boundary of the state, and the generation that computed it.
        parts
            The arrays of the form, contiguous, then the byte strings.
        note
            64 bits that are stored with the snapshot.
        base
            The snapshot to compare with, by any writer on this host. In a new generation, pass the one that the task
            resumed from. The default is the newest one that this object has completed, if it has not been freed.

        Returns
        -------
        WrittenSnapshot or Refusal
            FENCED, FULL or HELD if nothing was written; FENCED also if the generation ended meanwhile.

        Raises
        ------
        UsageError
            Byte strings have grown, and there is not enough space.
        """
        lengths = tuple([len(part) if isinstance(part, bytes | bytearray) else part.nbytes for part in parts])
        if not self.form.accepts(lengths):
            raise ValueError(
                f"task {self.task} protects arrays of {self.form.sizes} bytes, but the parts have {lengths}"
            )
        draft = Draft(boundary, generation, note, lengths)
        self._catch_up()

        def fill(blocks: Blocks, old: Blocks | None) -> bool:
            blocks.write(_fetched(parts, blocks, lengths), old, self._version)
            trace.reached("snapshot.middle")
            return True

        base = base or self._newest
        done = self._put(draft, generation, base, self._base(base), fill)
        if done is Refusal.NO_BASE:  # the base was freed during the comparison
            done = self._put(draft, generation, None, None, fill)
        if self.form.is_open and not isinstance(done, Refusal):
            self.pool.note_parts(done.held.slot, parts)
        return done

    def prepare(self, parts: Sequence[Part] | None, guard: Callable[[], bool] | None = None) -> None:
        """Prepare `repeat` to write more snapshots from the parts of the last one, for as long as `guard` returns True.

        With None, prepare `writer` to store the copies that follow the one that was just applied.
        """
        last = self._newest
        if last is None:
            return
        lengths = self.pool.own[last.slot].blocks.lengths
        slots = [(index, own.blocks) for index, own in self.pool.own.items() if own.blocks.fits(lengths)]
        self.writer.repeat(last.generation, parts, slots, last.slot, last.cycle, last.boundary, last.checksum, guard)

    def repeat(self, boundary: Epoch, generation: Generation, note: int) -> bool:
        """Write another snapshot of the arrays given to `prepare`, in the same generation. This is faster than `write`.

        Returns
        -------
        bool
            False if nothing was written. Then call `write`, which writes the snapshot or returns the reason.
        """
        return self.writer.write(boundary, generation, note)

    def repeated(self, boundary: Epoch, generation: Generation) -> WrittenSnapshot | None:
        """Return the given snapshot for sending, if it is the last one that `repeat` wrote. Otherwise return None."""
        self._catch_up()
        if self._newest is None or self._before is None or self._newest[1:3] != (boundary, generation):
            return None
        blocks = self.pool.own[self._newest.slot].blocks
        return WrittenSnapshot(self._newest, self._before, blocks.changes(), blocks)

    def wrote(self, boundary: Epoch, generation: Generation) -> bool:
        """Return True if this is the snapshot that was written last."""
        self._catch_up()
        return self._newest is not None and self._newest[1:3] == (boundary, generation)

    def _catch_up(self) -> None:
        """Update this object with the snapshots that `writer` has written."""
        last = self._newest
        if last is None or self.writer.version == self._version:
            return
        self._version = self.writer.version
        for index, boundary, note, checksum, cycle in self.writer.written():
            snapshot = self._stored(index, cycle, Draft(boundary, last.generation, note, ()), checksum)
            self._before, self._newest = self._newest, snapshot
            self.pool.own[index].snapshot = snapshot

    def _stored(self, index: int, cycle: int, draft: Draft, checksum: int) -> StoredSnapshot:
        """Return the entry of a snapshot that was completed in a slot of this process."""
        blocks = self.pool.own[index].blocks
        return StoredSnapshot(
            self.task, *draft[:3], self.form.digest, checksum, index, cycle, *self._table.memory(index),
            blocks.parts, blocks.block, blocks.describe(),
        )  # fmt: skip

    def _accepts(self, head: DeltaHead) -> bool:
        return head.form == self.form.digest and self.form.accepts(head.lengths) and head.block == self._block

    def begin_copy(self, head: DeltaHead, generation: Generation, slots: int) -> Landing | None:
        """Claim a slot to receive a copy into. Return None if the host has the copy, or already `slots` snapshots."""
        if not self._accepts(head) or self._table.refuses(self.task, head.boundary, head.generation, slots, generation):
            return None
        self._catch_up()
        self.writer.forget()
        index = self.pool.ready(head.lengths)
        if (cycle := self._table.begin(index, generation)) < 0:
            return None
        blocks = self.pool.own[index].blocks
        blocks.places(head.lengths)
        return Landing(self.pool, index, cycle, blocks.frames(head.runs))

    def apply(
        self, head: DeltaHead, frames: Iterable[Any], generation: Generation, landing: Landing | None = None
    ) -> StoredSnapshot | Refusal:
        """Complete a snapshot that another host sent, in a slot of this host.

        Parameters
        ----------
        head, frames
            The message as it was sent. The frames may be split at any byte.
        generation
            The current generation. The snapshots that are sent to a new backup may be from older ones.
        landing
            The result of `begin_copy`, if the frames were received into it. After a refusal, give it up.

        Returns
        -------
        StoredSnapshot or Refusal
            HELD: acknowledge the copy and drop it. NO_BASE: request the complete snapshot. DAMAGED: the message or the
            base is damaged; request the complete snapshot. Or FENCED, FULL, OTHER_FORM.

        Raises
        ------
        UsageError
            Byte strings have grown, and there is not enough space.
        """
        if not self._accepts(head):
            return Refusal.OTHER_FORM
        self._catch_up()
        base = old = None
        if head.base is not None:
            base = self.find(head.base.boundary, head.base.generation)
            old = self._base(base) if base is not None and base.checksum == head.base.checksum else None
            if old is None:
                return Refusal.NO_BASE
        pieces = list(frames)
        draft = Draft(head.boundary, head.generation, head.note, head.lengths)

        def fill(blocks: Blocks, old: Blocks | None) -> bool:
            applied = blocks.apply(head.lengths, head.runs, pieces, old, self._version)
            trace.reached("replicate.filled")
            return applied and blocks.checksum(head.form) == head.checksum

        done = self._put(draft, generation, base, old, fill, landing)
        if isinstance(done, Refusal):
            return done
        if landing is not None:
            landing.is_open = False
        return done.held

    def _put(
        self,
        draft: Draft,
        generation: Generation,
        base: StoredSnapshot | None,
        old: Blocks | None,
        fill: _Fill,
        landing: Landing | None = None,
    ) -> WrittenSnapshot | Refusal:
        """Reserve a slot unless a copy has landed in one, fill it, and mark it complete."""
        table = self._table
        self.writer.forget()
        if refused := table.refuses(self.task, draft.boundary, draft.generation, self._slots.room, generation):
            return _REFUSALS[refused]
        index, cycle = self._begin(draft, generation) if landing is None else (landing.index, landing.cycle)
        if cycle == native.FENCED:
            return Refusal.FENCED
        own = self.pool.own[index]
        blocks = own.blocks
        self._version = self.writer.version = self.writer.version + 1
        try:
            good = fill(blocks, old)
            if base is not None and old is not None and not table.is_whole(base.slot, base.cycle):
                refusal = Refusal.NO_BASE
            elif not good:
                refusal = Refusal.DAMAGED
            else:
                snapshot = self._stored(index, cycle, draft, blocks.checksum(self.form.digest))
                if table.complete(index, cycle, generation, *snapshot[1:6], *snapshot[11:]) == native.FENCED:
                    return Refusal.FENCED
                self._newest, self._before = snapshot, None
                own.snapshot = snapshot
                return WrittenSnapshot(snapshot, base if old else None, blocks.changes(), blocks)
        except BaseException:
            table.cancel(index, cycle)
            raise
        table.cancel(index, cycle)
        return refusal

    def _begin(self, draft: Draft, generation: Generation) -> tuple[int, int]:
        """Begin to write a free slot. Return its index, and its cycle or `native.FENCED`."""
        for _ in range(MOST_REFUSALS):
            index = self.pool.ready(draft.lengths)
            if (cycle := self._table.begin(index, generation)) != native.GONE:
                return index, cycle
        raise ProtocolFault(
            f"the slot for snapshot {draft.boundary} of task {self.task} was taken by another process, "
            f"{MOST_REFUSALS} times in a row"
        )

    def _base(self, snapshot: StoredSnapshot | None) -> Blocks | None:
        """Return the blocks of a snapshot; None if it has been freed. Slots of other processes are mapped for this."""
        if snapshot is None or not self._table.is_whole(snapshot.slot, snapshot.cycle):
            return None
        own = self.pool.own.get(snapshot.slot)
        blocks = own.blocks if own else self._slots.map(snapshot)
        return None if blocks is None or blocks.block != self._block else blocks

    # ---- reading ----

    def find(self, boundary: Epoch, generation: Generation) -> StoredSnapshot | None:
        """Return a snapshot of the task on this host, by any writer. None if there is none."""
        self._catch_up()
        for own in self.pool.own.values():
            snapshot = own.snapshot
            if (
                snapshot
                and snapshot[1:3] == (boundary, generation)
                and self._table.is_whole(snapshot.slot, snapshot.cycle)
            ):
                return snapshot
        return self._slots.find(self.task, boundary, generation)

    def close(self) -> None:
        """Release the slots. Complete snapshots stay until a commit frees them; all other memory is freed now."""
        self.writer.forget()
        self.pool.close()


def _fetched(parts: Sequence[Any], blocks: Blocks, lengths: Sequence[int]) -> Sequence[Part]:
    """Copy the parts that are on devices directly into a slot. Return `parts` with these replaced by the copies."""
    if not any(isinstance(part, DeviceMemory) for part in parts):
        return parts
    places = blocks.places(lengths)
    for part, place in zip(parts, places, strict=True):
        if isinstance(part, DeviceMemory):
            part.read_into(np.frombuffer(place, np.uint8))
    return [place if isinstance(part, DeviceMemory) else part for part, place in zip(parts, places, strict=True)]
