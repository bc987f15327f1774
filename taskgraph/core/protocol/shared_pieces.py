"""Decide when a backup may store a snapshot copy that refers to shared state instead of containing it.

A host stores each *piece* (array) of the state that all tasks share once per boundary, keyed by its digest. Snapshots
and their copies contain only the digests. The tasks on the backup's host write the same pieces at about the same time,
so usually no piece has to be sent, and a copy only has to wait for them. The rest of the protocol treats a waiting copy
like a message that is still in flight.

1. A copy is stored, and thus acknowledged, only once the backup's host has all of its pieces.
2. The copies of a task are stored in the order in which they arrived.
3. Once its own host has saved the boundary, the backup requests the pieces that are still missing.
4. A host that fences a generation frees the snapshots whose pieces are gone, before it publishes its inventory. Such
   snapshots can exist because any rank frees the pieces below the safe boundary, whereas each rank frees only its own
   snapshots.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Container, Iterable
from typing import Generic, NamedTuple, TypeAlias, TypeVar

from taskgraph.core.protocol.inventory import SnapshotId
from taskgraph.core.protocol.refusals import Refusals
from taskgraph.ids import Epoch, Rank, TaskId

Digest: TypeAlias = bytes

DIGEST_BYTES = 16

_BOUNDARY = struct.Struct("<q")
_Copy = TypeVar("_Copy")


class PieceList(NamedTuple):
    """Identifies pieces of one boundary, in a backup's request or in the message that delivers them."""

    boundary: Epoch
    digests: tuple[Digest, ...]

    def encode(self) -> bytes:
        """Encode the message."""
        return _BOUNDARY.pack(self.boundary) + b"".join(self.digests)

    @classmethod
    def decode(cls, data: bytes) -> PieceList:
        """Decode the message. Raises struct.error if it is malformed."""
        digests = struct.iter_unpack(f"{DIGEST_BYTES}s", data[_BOUNDARY.size :])
        return cls(_BOUNDARY.unpack_from(data)[0], tuple([digest for (digest,) in digests]))


def has_pieces(digests: Iterable[Digest], held: Container[Digest]) -> bool:
    """Return True if a copy that refers to `digests` may be stored on a host that has the pieces `held` (rule 1)."""
    return all(digest in held for digest in digests)


def is_next(task: TaskId, waiting: Container[TaskId]) -> bool:
    """Return True if a copy of `task` may be stored. `waiting` are the tasks that have an earlier copy waiting."""
    return task not in waiting


def may_ask(boundary: Epoch, saved: Epoch) -> bool:
    """Return True if a backup may request pieces of `boundary`. `saved` is the newest boundary its host has saved."""
    return boundary <= saved


def is_restorable(digests: Iterable[Digest], held: Container[Digest]) -> bool:
    """Return True if a snapshot that refers to `digests` may be published by a host that has the pieces `held`."""
    return all(digest in held for digest in digests)


class _Waiting(NamedTuple, Generic[_Copy]):
    source: Rank
    snapshot: SnapshotId
    digests: Collection[Digest]
    copy: _Copy


class WaitingCopies(Generic[_Copy]):
    """The copies that a rank has received in one generation, but cannot store yet because pieces are missing.

    Parameters
    ----------
    discard
        Called to release the resources of a copy that will never be stored.
    """

    def __init__(self, discard: Callable[[_Copy], object] = lambda copy: None) -> None:
        self._discard = discard
        self.copies: list[_Waiting[_Copy]] = []
        self._asked: dict[Epoch, set[Digest]] = {}
        self._answered: dict[Epoch, set[Digest]] = {}
        self._refusals = Refusals()

    def add(self, source: Rank, snapshot: SnapshotId, digests: Collection[Digest], copy: _Copy) -> None:
        """Queue a copy that has arrived.

        While any copy is waiting, even copies that refer to no pieces must be queued, to preserve the order (rule 2).
        """
        self.copies.append(_Waiting(source, snapshot, digests, copy))

    def received(self, pieces: PieceList) -> None:
        """Note that `pieces` have arrived. If one of them was corrupted, the next `review` requests it again."""
        self._asked.get(pieces.boundary, set()).difference_update(pieces.digests)
        self._answered.get(pieces.boundary, set()).update(pieces.digests)

    def review(
        self, saved: Epoch, safe: Epoch, held_at: Callable[[Epoch], Container[Digest]]
    ) -> tuple[list[tuple[Rank, _Copy]], list[tuple[Rank, PieceList]]]:
        """Return the copies that can be stored now, and the pieces to request. Each comes with the copy's source rank.

        Parameters
        ----------
        saved
            The newest boundary that the tasks of this host have saved, as far as this rank can tell.
        safe
            The safe boundary. Copies of earlier boundaries are dropped, since their source may have freed the pieces.
        held_at
            Given a boundary, returns the digests of the pieces that this host has for it.

        Raises
        ------
        ProtocolFault
            A piece has arrived damaged too often.
        """
        self._refusals.forget_below(safe)
        for one in self.copies:
            if one.snapshot.boundary < safe:
                self._discard(one.copy)
        ready, requests = [], []
        copies, self.copies = [one for one in self.copies if one.snapshot.boundary >= safe], []
        held = {boundary: held_at(boundary) for boundary in {one.snapshot.boundary for one in copies}}
        self._asked = {boundary: self._asked.get(boundary, set()) for boundary in held}
        self._answered = {boundary: self._answered.get(boundary, set()) for boundary in held}
        waiting: set[TaskId] = set()
        for one in copies:
            task, boundary = one.snapshot[:2]
            if is_next(task, waiting) and has_pieces(one.digests, held[boundary]):
                ready.append((one.source, one.copy))
                continue
            self.copies.append(one)
            waiting.add(task)
            if may_ask(boundary, saved) and (missing := self._not_asked(one, held[boundary])):
                for digest in self._answered[boundary].intersection(missing):
                    what = f"shared state of snapshot {boundary} from rank {one.source} did not match its digest"
                    self._refusals.count(boundary, digest, what)
                self._asked[boundary].update(missing)
                requests.append((one.source, PieceList(boundary, missing)))
        return ready, requests

    def _not_asked(self, waiting: _Waiting[_Copy], held: Container[Digest]) -> tuple[Digest, ...]:
        asked = self._asked[waiting.snapshot.boundary]
        return tuple([one for one in dict.fromkeys(waiting.digests) if one not in held and one not in asked])
