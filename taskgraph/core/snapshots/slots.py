"""The snapshots of one host, in a directory in shared memory that every rank of the host and its keeper open.

A table (`taskgraph._native.snapshots.slots`) holds the state of each slot and the host's floor. Each process keeps the
contents of its slots in one file (`core.snapshots.slot_file`). A snapshot outlives the process that wrote it. Every
process of the host can list, read, send and free it.
"""

from __future__ import annotations

import mmap
import os
from collections.abc import Sequence
from enum import Enum
from pathlib import Path
from typing import TYPE_CHECKING, Any, TypeAlias

from taskgraph._native.snapshots import slots as native
from taskgraph._native.snapshots.blocks import Blocks
from taskgraph._native.snapshots.slots import SlotTable
from taskgraph.core.protocol.snapshot_plan import SLOTS
from taskgraph.core.snapshots.slot_file import SlotFiles, SlotMemory, StoredSnapshot
from taskgraph.core.system.files import write_atomically
from taskgraph.core.system.processes import Process, alive
from taskgraph.ids import Epoch, Generation, TaskId

if TYPE_CHECKING:
    from numpy.typing import NDArray

CAPACITY = 1 << 21
"""Maximum number of slots of a host. Only those that are used take memory."""

History: TypeAlias = tuple[tuple[Generation, Epoch], ...]
"""Pairs of a generation and the boundary that its decision resumed from, in ascending order."""

_START_BITS = 42


class Refusal(Enum):
    """The reason why an operation was not done. None of these is an error."""

    FENCED = "the generation has ended on this host"
    FULL = "the host holds the maximum number of snapshots of the task: the next commit frees one"
    HELD = "the host already holds this snapshot"
    GONE = "the snapshot has been freed"
    DAMAGED = "the content does not match its checksum"
    NO_BASE = "the host does not hold the base snapshot that the change applies to"
    OTHER_FORM = "the snapshot has a different set of arrays"


class SlotDir:
    """The slots of one host.

    Any process and any thread may call any method at any time. No method blocks.
    """

    def __init__(self, path: Path, table: SlotTable) -> None:
        self.path = path
        self.room = SLOTS
        """The number of slots per task. It is one higher if boundaries are held back, so that commits need not wait."""
        self.has_new_claim = False
        """Whether this process has claimed space for a large state since it last checked the room for backups."""
        self.table = table
        self.admits = table.admits
        """Returns True while a generation has not ended here. Call it before an acknowledgement, a contribution to a
        commit, or a `committed`."""
        self.owner = owner_word(Process.current())
        self.files = SlotFiles(path)
        self._gone = {native.NOBODY}

    @classmethod
    def create(cls, path: Path, *, capacity: int = CAPACITY) -> SlotDir:
        """Make a private directory without slots.

        Raises
        ------
        OSError
            The directory already exists, or there is no space.
        """
        path.mkdir(mode=0o700)
        draft = path / ".table"
        descriptor = os.open(draft, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
        try:
            os.pwrite(descriptor, SlotTable.fresh(capacity), 0)
            os.ftruncate(descriptor, (1 + capacity) * native.SIZE)
        finally:
            os.close(descriptor)
        os.rename(draft, path / "table")
        return cls.open(path)

    @classmethod
    def open(cls, path: Path) -> SlotDir:
        """Open a directory that another process has made.

        Raises
        ------
        OSError
            It does not exist.
        ValueError
            Its table is empty.
        """
        descriptor = os.open(path / "table", os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
        try:
            if os.fstat(descriptor).st_size == 0:
                raise ValueError(f"{path} has an empty table")
            return cls(path, SlotTable(mmap.mmap(descriptor, 0)))
        finally:
            os.close(descriptor)

    # ---- the floor ----

    @property
    def floor(self) -> Generation:
        """The lowest generation that may still change anything on this host."""
        return self.table.floor

    def raise_floor(self, generation: Generation) -> None:
        """End all older generations on this host, permanently. They complete no further snapshot."""
        self.table.raise_floor(generation)

    def begin_generation(self, generation: Generation, history: History) -> None:
        """End all older generations, and take responsibility for the snapshots that others have left.

        Parameters
        ----------
        history
            The decisions up to this generation. They are recorded for a later attempt.
        """
        self.table.raise_floor(generation)
        self.table.begin_generation()
        path = self.path / f"history-{generation}"
        if not path.exists():
            write_atomically(path, " ".join(f"{one}:{boundary}" for one, boundary in history))

    def history(self, generation: Generation) -> History:
        """Return the decisions up to the generation of a snapshot on this host."""
        newest = max((int(path.name.rpartition("-")[2]) for path in self.path.glob("history-*")), default=None)
        if newest is None:
            return ()
        pairs = [pair.split(":") for pair in (self.path / f"history-{newest}").read_text(encoding="utf-8").split()]
        return tuple((int(one), int(boundary)) for one, boundary in pairs if int(one) <= generation)

    # ---- the boundary of a checkpoint ----

    @property
    def held_back(self) -> Epoch:
        """The boundary whose snapshots commits do not free, because a checkpoint needs them, or -1."""
        return self.table.held_back

    def hold_back(self, boundary: Epoch) -> None:
        """Hold back a boundary, which may be a future one, instead of the previous one. Freed snapshots stay freed."""
        self.table.held_back = boundary

    # ---- finding snapshots ----

    def inventory(self, task: TaskId | None = None) -> list[StoredSnapshot]:
        """Return the complete snapshots, of all tasks or one. `read` checks their content."""
        return [StoredSnapshot(*entry) for entry in self.table.whole(task)]

    def find(self, task: TaskId, boundary: Epoch, generation: Generation | None = None) -> StoredSnapshot | None:
        """Return a task's snapshot of a boundary, or None. By default, take that of the newest generation."""
        found = [held for held in self.inventory(task) if held.boundary == boundary]
        fitting = [held for held in found if generation in (None, held.generation)]
        return max(fitting, key=lambda held: held.generation, default=None)

    # ---- reading ----

    def read(self, snapshot: StoredSnapshot, arrays: Sequence[NDArray[Any]]) -> list[bytearray] | Refusal:
        """Copy a snapshot into a task's arrays.

        Parameters
        ----------
        snapshot
            A result of `inventory` or `find`.
        arrays
            All arrays of the form, writable and contiguous. After a refusal their content is invalid.

        Returns
        -------
        list of bytearray or Refusal
            The byte strings of the snapshot; or GONE, DAMAGED, OTHER_FORM.
        """
        blocks = self._blocks(snapshot)
        if blocks is None:
            return self._why_not(snapshot)
        lengths = blocks.lengths
        if tuple(array.nbytes for array in arrays) != lengths[: len(arrays)]:
            return Refusal.OTHER_FORM
        strings = [bytearray(length) for length in lengths[len(arrays) :]]
        good = blocks.read(snapshot.form, [*arrays, *strings]) == snapshot.checksum
        if good and self.table.is_whole(snapshot.slot, snapshot.cycle):
            return strings
        return self._why_not(snapshot)

    def view(self, snapshot: StoredSnapshot) -> list[memoryview] | Refusal:
        """Check a snapshot, and return its parts without a copy. They are valid until a commit frees it."""
        blocks = self._blocks(snapshot)
        return self.verify(snapshot) or (self._why_not(snapshot) if blocks is None else blocks.contents())

    def verify(self, snapshot: StoredSnapshot) -> Refusal | None:
        """Verify the checksum of a snapshot. Return None if it is intact, otherwise DAMAGED or GONE."""
        blocks = self._blocks(snapshot)
        good = blocks is not None and blocks.read(snapshot.form) == snapshot.checksum
        return None if good and self.table.is_whole(snapshot.slot, snapshot.cycle) else self._why_not(snapshot)

    def _why_not(self, snapshot: StoredSnapshot) -> Refusal:
        return Refusal.DAMAGED if self.table.is_whole(snapshot.slot, snapshot.cycle) else Refusal.GONE

    def map(self, snapshot: StoredSnapshot) -> Blocks | None:
        """Map a snapshot, to send it or to compare with it. None if it has been freed, or its hashes are damaged.

        The memory stays mapped, but another snapshot may overwrite this one once it is freed. The caller has to check
        for that.
        """
        blocks = self._blocks(snapshot)
        intact = blocks is not None and blocks.checksum(snapshot.form) == snapshot.checksum
        return blocks if intact and self.table.is_whole(snapshot.slot, snapshot.cycle) else None

    def _blocks(self, snapshot: StoredSnapshot) -> Blocks | None:
        memory = SlotMemory(snapshot.file, snapshot.start, snapshot.size)
        try:
            return Blocks.stored(self.files.map(memory), *memory[1:], snapshot.block, snapshot.parts, snapshot.sizes)
        except (OSError, ValueError):
            return None

    # ---- freeing ----

    def free(self, snapshot: StoredSnapshot, generation: Generation) -> Refusal | None:
        """Free one snapshot, for example one that a decision has made invalid. Idempotent. Returns None or FENCED."""
        return Refusal.FENCED if self.table.free(snapshot.slot, snapshot.cycle, generation) == native.FENCED else None

    def free_below(self, boundary: Epoch, generation: Generation) -> Refusal | None:
        """Free the snapshots below the safe boundary of a commit. Returns None or FENCED.

        This covers the snapshots in this object's own slots, and those that others had left when the generation began.
        """
        return Refusal.FENCED if self.table.free_below(boundary, generation) == native.FENCED else None

    def is_gone(self, owner: int) -> bool:
        """Return True if the owner of a slot will never write to it again: it is dead, or has given the slot up."""
        if owner in self._gone:  # cached, since a process may leave thousands of slots
            return True
        if owner == self.owner or alive(Process(owner >> _START_BITS, owner & (1 << _START_BITS) - 1)):
            return False
        self._gone.add(owner)
        return True

    def drop(self, index: int, views: Sequence[NDArray[Any]] = ()) -> None:
        """Release a slot of this process that holds no complete snapshot, and its memory (`SlotFiles.release`)."""
        memory = SlotMemory(*self.table.memory(index))
        self.table.place(index, 0, 0, 0)
        if memory.size:
            self.files.release(memory, views)
        self.table.give_back(index, self.table.look(index)[2])

    def drop_orphans(self, task: TaskId) -> None:
        """Release the memory of a task's free slots whose owners are gone."""
        for index, cycle, owner in self.table.others(task):
            if self.is_gone(owner) and self.table.take(index, cycle, self.owner):
                self.drop(index)


def owner_word(process: Process) -> int:
    """Encode a process in 64 bits. A pid has at most 22 bits, and a start time less than 42."""
    return process.pid << _START_BITS | process.start & (1 << _START_BITS) - 1
