"""The message that carries a copy of a snapshot to a backup: the newest commit, the header, the data.

A copy leaves out the pieces of shared state, and has their digests in a last frame. Pieces that a backup asks for
travel in messages of their own: a list of them, and then one frame for each.
"""

from __future__ import annotations

import struct
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from taskgraph.ids import Epoch
from taskgraph.protocol.inventory import NO_END, CommitPoint, SnapshotId
from taskgraph.protocol.shared_pieces import Digest, PieceList
from taskgraph.snapshots.notes import exit_status_of, has_references
from taskgraph.snapshots.slot_delta import Delta, DeltaHead

_COMMIT_POINT = struct.Struct("<5q")
_PIECES = b"tgpieces"
"""A copy begins with a generation, and none is so high."""
_MOST_PIECES = 250
"""A message has at most 256 frames."""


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
    """

    snapshot: SnapshotId
    base: SnapshotId | None
    commit_point: CommitPoint
    head: DeltaHead
    blocks: Sequence[Any]
    pieces: tuple[Digest, ...] = ()


def encode_copy(delta: Delta, commit_point: CommitPoint, pieces: tuple[Digest, ...] = ()) -> list[Any]:
    """Return the frames of the message."""
    frames = [_COMMIT_POINT.pack(*commit_point) + delta.head.encode(), *delta.frames]
    return [*frames, PieceList(delta.head.boundary, pieces).encode()] if pieces else frames


def decode_copy(frames: Sequence[Any]) -> ArrivedCopy:
    """Read the frames of a message.

    Raises
    ------
    ValueError
        The frames are not a copy.
    """
    lead = bytes(frames[0])
    head = DeltaHead.decode(lead[_COMMIT_POINT.size :])
    pieces = PieceList.decode(bytes(frames[-1])).digests if has_references(head.note) else ()
    return ArrivedCopy(
        SnapshotId(head.task, head.boundary, head.generation, exit_status_of(head.note)),
        None if head.base is None else SnapshotId(head.task, head.base.boundary, head.base.generation, NO_END),
        CommitPoint(*_COMMIT_POINT.unpack_from(lead)),
        head,
        frames[1 : -1 if pieces else None],
        pieces,
    )


def encode_pieces(boundary: Epoch, pieces: Mapping[Digest, memoryview]) -> Iterator[list[Any]]:
    """Yield the frames of each message that these pieces need."""
    digests = tuple(pieces)
    for first in range(0, len(digests), _MOST_PIECES):
        some = digests[first : first + _MOST_PIECES]
        yield [_PIECES + PieceList(boundary, some).encode(), *(pieces[digest] for digest in some)]


def are_pieces(frames: Sequence[Any]) -> bool:
    """Return True if a message has pieces, and no copy."""
    return bool(frames) and bytes(frames[0][: len(_PIECES)]) == _PIECES


def decode_pieces(frames: Sequence[Any]) -> tuple[PieceList, Sequence[Any]]:
    """Return which pieces a message has, and their bytes."""
    return PieceList.decode(bytes(frames[0])[len(_PIECES) :]), frames[1:]
