"""The mutable records that the simulation consists of."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from taskgraph.core.engine.sidecar import job_end
from taskgraph.core.protocol.failover import Failover, Over
from taskgraph.core.protocol.inventory import NO_COMMIT, CommitPoint, SnapshotId
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.shared_pieces import WaitingCopies
from taskgraph.ids import SidecarId


@dataclass(slots=True, eq=False)
class Slot:
    """A snapshot in a host's shared memory."""

    id: SnapshotId
    value: int
    committed_called: int
    pieces: tuple[bytes, ...] = ()
    whole: bool = False
    writer: tuple[int, int] | None = None
    """The rank that has written it, and its generation."""


class Pack(NamedTuple):
    """Complete pieces of shared state in a host's shared memory."""

    boundary: int
    generation: int
    pieces: frozenset[bytes]


@dataclass(slots=True, eq=False)
class Host:
    """A host: shared memory, ranks, a keeper and a lease."""

    name: str
    number: int
    up: bool = True
    floor: int = -1
    slots: dict[tuple[int, int, int], Slot] = field(default_factory=dict)
    commit_point: CommitPoint = NO_COMMIT
    over: Over | None = None
    ranks: list[Rank] = field(default_factory=list)
    cut_until: float = 0.0
    leased: bool = True
    changed: bool = False
    entered: int = -1
    freed_below: int = -1
    held_back: int = -1
    packs: list[Pack] = field(default_factory=list)

    def whole(self) -> list[Slot]:
        return [slot for slot in self.slots.values() if slot.whole]

    def pieces_at(self, boundary: int) -> set[bytes]:
        return {piece for pack in self.packs if pack.boundary == boundary for piece in pack.pieces}

    def has_pieces_of(self, slot: Slot) -> bool:
        return not slot.pieces or self.pieces_at(slot.id.boundary).issuperset(slot.pieces)


@dataclass(slots=True, eq=False)
class Rank:
    """A rank: the state of its process and main thread."""

    number: int
    host: Host
    member: Member
    up: bool = True
    left: int | None = None
    busy: bool = False
    stopped_until: float = 0.0
    gil_until: float = 0.0
    abort: int = -1
    offered: Any = None
    run: int = 0
    actions: deque[Any] = field(default_factory=deque)
    inbox: deque[Any] = field(default_factory=deque)
    stash: list[Any] = field(default_factory=list)
    listens_to: set[int] = field(default_factory=set)
    unheard: list[Any] = field(default_factory=list)
    """The messages of other ranks than these. MPI keeps them until a receive is opened, which may be never."""
    epoch: int = -1
    sent: bool = False
    values: dict[tuple[int, int, int], Any] = field(default_factory=dict)
    state: dict[int, int] = field(default_factory=dict)
    exits: set[int] = field(default_factory=set)
    sidecar: Sidecar | None = None
    failing: bool = False
    graphs: Any = None
    stride: Any = None
    rollbacks: Any = None
    held_until: float = 0.0
    activity: int = 0
    unusable: SnapshotId | None = None
    waiting: WaitingCopies[Any] = field(default_factory=WaitingCopies)

    @property
    def runs(self) -> bool:
        """Whether the process runs."""
        return self.up and self.left is None and self.host.up


@dataclass(slots=True, eq=False)
class Sidecar:
    """The sidecar of a rank or keeper."""

    who: SidecarId
    host: Host
    rank: Rank | None
    failover: Failover
    state: job_end.EndState
    up: bool = True
    watch_at: float = 0.0
    acts: deque[Any] = field(default_factory=deque)
    acting: bool = False
    inbox: deque[Any] = field(default_factory=deque)
    seen: int = 0
    asleep_until: float = 0.0
    was_suspended: bool = False
    watches_inventories: bool = False

    @property
    def runs(self) -> bool:
        """Whether the sidecar runs."""
        return self.up and self.host.up and (self.rank is None or self.rank.runs)
