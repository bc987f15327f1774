"""Encode and decode the message that carries a copy of a snapshot to a backup.

The message has the newest commit, a header, and the data. It leaves out the pieces of shared state, and lists their
digests in a last frame. Pieces that a backup asks for travel in separate messages, which have a list of the pieces and
then one frame for each.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from taskgraph import thresholds, trace
from taskgraph.core.protocol.inventory import NO_END, CommitPoint, SnapshotId
from taskgraph.core.protocol.shared_pieces import Digest, PieceList
from taskgraph.core.snapshots.notes import exit_status_of, has_references
from taskgraph.core.snapshots.slot_delta import Delta, DeltaHead
from taskgraph.core.snapshots.snapshot_writer import Landing
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch

_COMMIT_POINT = struct.Struct("<5q")
_PIECES = b"tgpieces"
"""The prefix of a message with pieces. A copy begins with a generation instead, which is never this large."""


class ArrivedCopy(NamedTuple):
    """A copy that has arrived and is not stored yet.

    Attributes
    ----------
    snapshot
        The snapshot.
    base
        The snapshot that the changes in the copy apply to; None if the copy is complete.
    commit_point
        The newest commit that the sender had received.
    head, blocks
        The data to write.
    pieces
        The pieces of shared state that the snapshot refers to.
    landing
        The slot into which the blocks were received directly, or None.
    """

    snapshot: SnapshotId
    base: SnapshotId | None
    commit_point: CommitPoint
    head: DeltaHead
    blocks: Sequence[Any]
    pieces: tuple[Digest, ...] = ()
    landing: Landing | None = None

    def discard(self) -> None:
        """Release the slot of this copy, unless the copy has been stored in it."""
        if self.landing is not None:
            self.landing.give_up()


class OutgoingCopy(NamedTuple):
    """A copy to send: the commit and the header, a frame for each run of blocks, and any list of pieces."""

    lead: bytes
    blocks: Sequence[memoryview]
    pieces: Sequence[bytes]

    def frames(self) -> list[Any]:
        """Return the frames for sending the whole copy as one message."""
        if len(self.blocks) <= thresholds.RUNS:
            return [self.lead, *self.blocks, *self.pieces]
        trace.took("joined runs")
        return [self.lead, b"".join(self.blocks), *self.pieces]


def encode_copy(delta: Delta, commit_point: CommitPoint, pieces: tuple[Digest, ...] = ()) -> OutgoingCopy:
    """Return the copy of a snapshot."""
    listed = [PieceList(delta.head.boundary, pieces).encode()] if pieces else []
    return OutgoingCopy(_COMMIT_POINT.pack(*commit_point) + delta.head.encode(), delta.frames, listed)


def decode_lead(lead: bytes) -> tuple[CommitPoint, DeltaHead]:
    """Decode the first frame of a copy. Raises ValueError if it is something else."""
    head = DeltaHead.decode(lead[_COMMIT_POINT.size :])
    return CommitPoint(*_COMMIT_POINT.unpack_from(lead)), head


def decode_copy(frames: Sequence[Any]) -> ArrivedCopy:
    """Decode the frames of a message with one copy.

    Raises
    ------
    ValueError
        The frames are not a copy.
    """
    commit_point, head = decode_lead(bytes(frames[0]))
    pieces = PieceList.decode(bytes(frames[-1])).digests if has_references(head.note) else ()
    return ArrivedCopy(
        SnapshotId(head.task, head.boundary, head.generation, exit_status_of(head.note)),
        None if head.base is None else SnapshotId(head.task, head.base.boundary, head.base.generation, NO_END),
        commit_point,
        head,
        frames[1 : -1 if pieces else None],
        pieces,
    )


def encode_pieces(boundary: Epoch, pieces: Mapping[Digest, memoryview]) -> Iterator[list[Any]]:
    """Yield the frames of each message that these pieces need."""
    digests = tuple(pieces)
    for first in range(0, len(digests), thresholds.FRAMES):
        some = digests[first : first + thresholds.FRAMES]
        yield [_PIECES + PieceList(boundary, some).encode(), *(pieces[digest] for digest in some)]


def are_pieces(frames: Sequence[Any]) -> bool:
    """Return True if a message carries pieces instead of a copy."""
    return bool(frames) and bytes(frames[0][: len(_PIECES)]) == _PIECES


def decode_pieces(frames: Sequence[Any]) -> tuple[PieceList, Sequence[Any]]:
    """Return which pieces a message has, and their bytes."""
    return PieceList.decode(bytes(frames[0])[len(_PIECES) :]), frames[1:]
