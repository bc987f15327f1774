"""When a backup stores the copy of a snapshot that leaves out the state which all tasks share.

A host stores each *piece* of that state once for each boundary, under its digest. A snapshot has only the digests, and
so does its copy. The tasks of the backup's own host write the same pieces at about the same time, so as a rule none is
sent. To the rest of the protocol, a copy that waits for its pieces is a message that is still on its way.

Rule 1: a copy is stored, and so acknowledged, only when its host has all of its pieces.
Rule 2: the copies of a task are stored in the order in which they have arrived.
Rule 3: the backup asks for the pieces that are still missing when its host has saved the boundary.
Rule 4: a host that fences a generation first frees the snapshots whose pieces are gone, and then publishes the others.
Any rank frees the pieces below the safe boundary, but each frees only its own snapshots.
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
    """Some pieces of a boundary: those that a backup asks for, or those that a message brings."""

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
    """Return True if a host that holds these pieces of its boundary may store a copy."""
    return all(digest in held for digest in digests)


def is_next(task: TaskId, waiting: Container[TaskId]) -> bool:
    """Return True if a copy may be stored, given the tasks of which an earlier one waits."""
    return task not in waiting


def may_ask(boundary: Epoch, saved: Epoch) -> bool:
    """Return True if a backup asks for missing pieces, given the newest boundary that its host has saved."""
    return boundary <= saved


def is_restorable(digests: Iterable[Digest], held: Container[Digest]) -> bool:
    """Return True if a host that holds these pieces of its boundary may publish a snapshot."""
    return all(digest in held for digest in digests)


class _Waiting(NamedTuple, Generic[_Copy]):
    source: Rank
    snapshot: SnapshotId
    digests: Collection[Digest]
    copy: _Copy


class WaitingCopies(Generic[_Copy]):
    """The copies that a rank has received in one generation, and has not stored for lack of pieces.

    Parameters
    ----------
    discard
        Frees what belongs to a copy that will never be stored.
    """

    def __init__(self, discard: Callable[[_Copy], object] = lambda copy: None) -> None:
        self._discard = discard
        self.copies: list[_Waiting[_Copy]] = []
        self._asked: dict[Epoch, set[Digest]] = {}
        self._answered: dict[Epoch, set[Digest]] = {}
        self._refusals = Refusals()

    def add(self, source: Rank, snapshot: SnapshotId, digests: Collection[Digest], copy: _Copy) -> None:
        """Take a copy that has arrived. While any copy waits, those without pieces have to come here too."""
        self.copies.append(_Waiting(source, snapshot, digests, copy))

    def received(self, pieces: PieceList) -> None:
        """Note that pieces have arrived. One that was damaged on its way is asked for again."""
        self._asked.get(pieces.boundary, set()).difference_update(pieces.digests)
        self._answered.get(pieces.boundary, set()).update(pieces.digests)

    def review(
        self, saved: Epoch, safe: Epoch, held_at: Callable[[Epoch], Container[Digest]]
    ) -> tuple[list[tuple[Rank, _Copy]], list[tuple[Rank, PieceList]]]:
        """Return the copies to store now, each with its source, and the pieces to ask ranks for.

        Parameters
        ----------
        saved
            The newest boundary that the tasks of this host have saved, as far as this rank can tell.
        safe
            The safe boundary. A copy of an earlier one is dropped, since its source may have freed the pieces.
        held_at
            Returns the pieces of a boundary that this host has.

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
