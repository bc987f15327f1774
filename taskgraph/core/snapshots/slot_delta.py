"""The message that copies a snapshot to another host: a header, and the bytes that changed since a base snapshot."""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from taskgraph._native.snapshots import deltahead
from taskgraph._native.snapshots.blocks import Blocks
from taskgraph.core.snapshots.slot_file import StoredSnapshot
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch, Generation, TaskId

Run: TypeAlias = tuple[int, int, int]
"""(part, first block, number of blocks)"""


class Base(NamedTuple):
    """The snapshot that a change applies to."""

    boundary: Epoch
    generation: Generation
    checksum: int


class DeltaHead(NamedTuple):
    """The content of a header."""

    task: TaskId
    boundary: Epoch
    generation: Generation
    """The generation that wrote the snapshot."""
    note: int
    form: int
    checksum: int
    """The checksum of the complete snapshot after the changes have been applied."""
    block: int
    lengths: tuple[int, ...]
    base: Base | None
    """The snapshot that the changes apply to, or None if the message contains the complete snapshot."""
    runs: tuple[Run, ...]
    nbytes: int
    """Total size of all frames."""

    def lengths_of_runs(self) -> list[int]:
        """Return the number of bytes in each run."""
        return [min(count * self.block, self.lengths[part] - first * self.block) for part, first, count in self.runs]

    def encode(self) -> bytes:
        """Return the header."""
        return deltahead.encode(*self)

    @classmethod
    def decode(cls, header: bytes) -> DeltaHead:
        """Parse a header.

        Raises
        ------
        ValueError
            The bytes are not a header, or are damaged.
        """
        task, boundary, generation, note, form, checksum, block, lengths, base, runs, nbytes = deltahead.decode(header)
        return cls(task, boundary, generation, note, form, checksum, block, lengths, base and Base(*base), runs, nbytes)


class Delta(NamedTuple):
    """A header and the frames that follow it.

    The frames are views of the slot's memory, which stays mapped while they are referenced. If the slot is overwritten
    before the frames are sent, the receiver detects a wrong checksum.
    """

    head: DeltaHead
    frames: list[memoryview]


def delta(blocks: Blocks, held: StoredSnapshot, runs: Sequence[Run], base: StoredSnapshot | None) -> Delta:
    """Return the message that sends these runs of blocks of a snapshot in a mapped slot."""
    frames = blocks.frames(runs)
    nbytes = sum(map(len, frames))
    head = DeltaHead(
        held.task, held.boundary, held.generation, held.note, held.form, held.checksum, blocks.block, blocks.lengths,
        base and Base(base.boundary, base.generation, base.checksum), tuple(runs), nbytes,
    )  # fmt: skip
    return Delta(head, frames)


class WrittenSnapshot(NamedTuple):
    """A snapshot that was just written, and the blocks that changed."""

    held: StoredSnapshot
    base: StoredSnapshot | None
    """The snapshot that it was compared with."""
    runs: list[tuple[int, int, int]]
    blocks: Blocks

    def delta(self) -> Delta:
        """Return the message for a host that has the base: the changes. Without a base: the complete snapshot."""
        return delta(self.blocks, self.held, self.runs, self.base)

    def whole(self) -> Delta:
        """Return the message for a host that does not have the base: the complete snapshot."""
        return delta(self.blocks, self.held, self.blocks.everything(), None)


def send_held(slots: SlotDir, held: StoredSnapshot) -> Delta | None:
    """Return the message that sends a whole snapshot, whoever wrote it, or None if it has been freed."""
    blocks = slots.map(held)
    return None if blocks is None else delta(blocks, held, blocks.everything(), None)
