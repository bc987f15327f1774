"""The message that carries a copy of a snapshot to a backup: the newest commit, the header, the data."""

from __future__ import annotations

import struct
from collections.abc import Sequence
from typing import Any, NamedTuple

from taskgraph.protocol.inventory import NO_END, CommitPoint, SnapshotId
from taskgraph.snapshots.notes import exit_status_of
from taskgraph.snapshots.slot_delta import Delta, DeltaHead

_COMMIT_POINT = struct.Struct("<5q")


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
    """

    snapshot: SnapshotId
    base: SnapshotId | None
    commit_point: CommitPoint
    head: DeltaHead
    blocks: Sequence[Any]


def encode_copy(delta: Delta, commit_point: CommitPoint) -> list[Any]:
    """Return the frames of the message."""
    return [_COMMIT_POINT.pack(*commit_point) + delta.head.encode(), *delta.frames]


def decode_copy(frames: Sequence[Any]) -> ArrivedCopy:
    """Read the frames of a message.

    Raises
    ------
    ValueError
        The frames are not a copy.
    """
    lead = bytes(frames[0])
    head = DeltaHead.decode(lead[_COMMIT_POINT.size :])
    return ArrivedCopy(
        SnapshotId(head.task, head.boundary, head.generation, exit_status_of(head.note)),
        None if head.base is None else SnapshotId(head.task, head.base.boundary, head.base.generation, NO_END),
        CommitPoint(*_COMMIT_POINT.unpack_from(lead)),
        head,
        frames[1:],
    )
