"""Simulated shared state: the packs of a host, and the copies that wait for their pieces.

Each snapshot refers to a piece that all tasks have in common. Depending on the schedule, some tasks also have one of
their own. Ranks write without the lock of `taskgraph.core.snapshots.packs`, since nothing may depend on it.
"""

from __future__ import annotations

from collections.abc import Callable, Collection
from typing import TYPE_CHECKING

from taskgraph.core.protocol import messages
from taskgraph.core.protocol.history import History, in_current_history
from taskgraph.core.protocol.member import RankPhase
from taskgraph.core.protocol.shared_pieces import PieceList, is_restorable
from tests.simulator.parts import Host, Pack, Rank
from tests.simulator.schedules import Moment

if TYPE_CHECKING:
    from tests.simulator.world import World


def digest(*content: int) -> bytes:
    """Return the digest of a piece."""
    return hash(content).to_bytes(16, "little", signed=True)


class Pieces:
    """The shared state on all hosts."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._damaged: set[tuple[int, bytes]] = set()

    def of(self, task: int, boundary: int, value: int) -> tuple[bytes, ...]:
        """Return the pieces of a snapshot."""
        differing = self._world.schedule.differing
        if differing is None:
            return ()
        differs = task in differing and (task + boundary) % 3 != 0
        return digest(boundary), *[digest(task, value)] * differs

    def add(self, rank: Rank, boundary: int, pieces: Collection[bytes], then: Callable[[Rank], None]) -> None:
        """Write the pieces that the host lacks: incomplete at first, complete later unless the floor has risen."""
        world, host = self._world, rank.host
        if not (missing := set(pieces) - host.pieces_at(boundary)):
            then(rank)
            return
        pack = Pack(boundary, rank.member.generation, frozenset(missing))

        def done(rank: Rank) -> None:
            if messages.may_act(pack.generation, host.floor):
                host.packs.append(pack)
                then(rank)
            else:
                world.main.interrupt(rank)

        world.main.later(rank, world.delay(0.2), done)
        world.happens(Moment.PIECES, rank)

    def purge(self, host: Host, history: History) -> None:
        """Free the packs of an abandoned history."""
        host.packs = [pack for pack in host.packs if in_current_history(pack.boundary, pack.generation, history)]

    def free_below(self, host: Host, safe: int) -> None:
        """Free the packs below the safe boundary, whoever has written them."""
        host.packs = [pack for pack in host.packs if pack.boundary >= safe or pack.boundary == host.held_back]

    def free_unrestorable(self, host: Host) -> None:
        """Free the snapshots whose pieces are gone."""
        for slot in host.whole():
            if not is_restorable(slot.pieces, host.pieces_at(slot.id.boundary)):
                del host.slots[slot.id[:3]]

    # ---- between a backup and a primary ----

    def review(self, rank: Rank) -> bool:
        """Ask for pieces, and let the copies that have theirs be handled next. Return True if there are any."""
        member = rank.member
        if not rank.waiting.copies or member.phase in (RankPhase.AWAY, RankPhase.LEFT):
            return False
        ready, requests = rank.waiting.review(member.saved, member.safe, rank.host.pieces_at)
        for source, wanted in requests:
            self._world.main.send(rank, source, "want pieces", wanted.encode())
        rank.inbox.extendleft(message._replace(kind="copy with pieces") for _, message in reversed(ready))
        return bool(ready)

    def send(self, rank: Rank, backup: int, request: bytes) -> None:
        """Send those of the wanted pieces that the host has."""
        wanted = PieceList.decode(request)
        held = rank.host.pieces_at(wanted.boundary)
        if found := tuple(one for one in wanted.digests if one in held):
            self._world.stats["common pieces sent"] += digest(wanted.boundary) in found
            self._world.main.send(rank, backup, "pieces", wanted._replace(digests=found))

    def store(self, rank: Rank, pieces: PieceList) -> None:
        """Store pieces that have arrived. Some are damaged on their way, and so have another digest."""
        stored = [one[::-1] if self._is_damaged(rank, one) else one for one in pieces.digests]
        if pieces.boundary >= rank.member.safe:
            self.add(rank, pieces.boundary, stored, lambda rank: rank.waiting.received(pieces))

    def _is_damaged(self, rank: Rank, piece: bytes) -> bool:
        """Damage a piece at most once on its way to a rank. Lasting damage rightly ends the job."""
        if self._world.rng.random() > 0.15 or (rank.number, piece) in self._damaged:
            return False
        self._damaged.add((rank.number, piece))
        return True
