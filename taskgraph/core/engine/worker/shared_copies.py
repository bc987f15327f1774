"""Hold snapshot copies on a backup until their pieces of shared state are there, and exchange these pieces.

The rules are in `taskgraph.core.protocol.shared_pieces`.
"""

from __future__ import annotations

from typing import Any

from taskgraph import trace
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.shared_pieces import PieceList, WaitingCopies
from taskgraph.core.record.activity import counts_as
from taskgraph.core.snapshots.copies import ArrivedCopy, decode_pieces, encode_pieces
from taskgraph.core.snapshots.snapshot_interface import SnapshotStore
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Rank


class SharedCopies:
    """Requests pieces as a backup, and sends them as a primary, for one rank in one generation.

    Attributes
    ----------
    waiting
        The copies that are waiting for pieces.
    """

    def __init__(self, member: Member, snapshots: SnapshotStore, transport: Transport | None) -> None:
        self._member, self._snapshots, self._transport = member, snapshots, transport
        self.waiting: WaitingCopies[ArrivedCopy] = WaitingCopies(ArrivedCopy.discard)

    def review(self) -> list[tuple[Rank, ArrivedCopy]]:
        """Request the pieces that will not arrive otherwise. Return the copies that are ready, with their sources."""
        assert self._transport is not None
        ready, requests = self.waiting.review(self._member.saved, self._member.safe, self._snapshots.pieces_at)
        for source, wanted in requests:
            self._transport.send_control(source, Topic.WANT_PIECES, 0, wanted.encode())
        return ready

    @counts_as("saving")
    def send(self, backup: Rank, request: bytes) -> None:
        """Send the pieces that a backup has asked for. Those that have been freed are no longer needed."""
        assert self._transport is not None
        trace.took("pieces on request")
        wanted = PieceList.decode(request)
        held = self._snapshots.pieces_at(wanted.boundary)
        for frames in encode_pieces(wanted.boundary, {one: held[one].memory for one in wanted.digests if one in held}):
            self._transport.send_copy(backup, frames)

    @counts_as("saving")
    def store(self, frames: list[Any]) -> None:
        """Store the pieces that a primary has sent."""
        listed, pieces = decode_pieces(frames)
        if listed.boundary >= self._member.safe:
            self._snapshots.add_pieces(listed.boundary, dict(zip(listed.digests, pieces, strict=True)))
            self.waiting.received(listed)
