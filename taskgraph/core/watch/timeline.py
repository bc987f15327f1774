"""Measures each phase of a recovery on this rank, for the log and for the user.

Times are in seconds since 1970, because a death may have been detected on another host. If the clock of that host is
ahead, a phase may seem to take no time, but never less than that.
"""

from __future__ import annotations

import logging
from collections.abc import Mapping

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.tombstone import Evidence, Tombstone
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Rank

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovered:
    """A failure from which this rank has recovered, or a move. The times of a move count from its decision.

    Attributes
    ----------
    before, decision
        The decision of the generation that the failure ended, and that of the next one.
    tombstones
        The tombstones of the lost ranks, each once.
    known_s
        Seconds from the death until this rank knew of it. The next two also count from the death.
    agreed_s
        Seconds until the decision was received.
    restored_s
        Seconds until the state of the resume boundary was restored.
    repeated
        How many steps or epochs this rank had finished that run again.
    """

    before: Decision
    decision: Decision
    tombstones: tuple[Tombstone, ...]
    known_s: float
    agreed_s: float
    restored_s: float
    repeated: int = 0


class Timeline:
    """Records times. The sidecar's thread calls `on_tombstone`; the main thread calls everything else.

    Parameters
    ----------
    lease_s
        For how long a host has been silent when it gets its tombstone.
    """

    def __init__(self, rank: Rank, decision: Decision, lease_s: float = 0.0) -> None:
        self._rank = rank
        self._lease_s = lease_s
        self._decision = decision
        self._received: dict[Rank, tuple[Tombstone, float]] = {}
        self._latest: tuple[Recovered, float] | None = None
        self.is_behind = False
        """Whether `epoch` has to be called."""

    def on_tombstone(self, tombstone: Tombstone, now: float) -> None:
        """Record that this rank has received a tombstone."""
        for rank in tombstone.ranks:
            self._received.setdefault(rank, (tombstone, now))
        log.info("rank=%d phase=known dead=%s: %s", self._rank, list(tombstone.ranks), tombstone.describe())

    def resumed(self, decision: Decision, agreed_at: float, now: float) -> Recovered:
        """Record that this rank has restored its state in a generation, whose decision it received at `agreed_at`."""
        before, self._decision = self._decision, decision
        heard = dict(self._received)
        dead = [rank for rank in before.live if rank not in decision.host_of]
        received = [heard[rank] for rank in dead if rank in heard]
        known_at = min((at for _, at in received), default=agreed_at)
        died_at = min((self._time_of(tombstone, at) for tombstone, at in received), default=known_at)
        recovered = Recovered(
            before=before,
            decision=decision,
            tombstones=tuple({tombstone.ranks: tombstone for tombstone, _ in received}.values()),
            known_s=known_at - died_at,
            agreed_s=max(agreed_at - died_at, 0.0),
            restored_s=max(now - died_at, 0.0),
        )
        self._latest, self.is_behind = (recovered, died_at), True
        self._log(recovered)
        return recovered

    def _time_of(self, tombstone: Tombstone, received_at: float) -> float:
        """Return when the ranks of a tombstone stopped working."""
        silent_s = self._lease_s if tombstone.evidence is Evidence.LEASE else 0.0
        return min(tombstone.died_at or received_at, received_at) - silent_s

    def epoch(self, epoch: Epoch, now: float) -> None:
        """Record, after a failure, that an epoch begins. When the second begins, the first is committed."""
        if self._latest is not None and epoch > self._latest[0].decision.boundary:
            (latest, died_at), self._latest, self.is_behind = self._latest, None, False
            generation, ms = latest.decision.generation, 1000 * (now - died_at)
            log.info("rank=%d generation=%d phase=committed ms=%.1f", self._rank, generation, ms)

    def _log(self, recovered: Recovered) -> None:
        log.info(
            "rank=%d generation=%d phase=restored known_ms=%.1f agreed_ms=%.1f restored_ms=%.1f boundary=%d dead=%s",
            self._rank,
            recovered.decision.generation,
            1000 * recovered.known_s,
            1000 * recovered.agreed_s,
            1000 * recovered.restored_s,
            recovered.decision.boundary,
            list(recovered.decision.dead),
        )


def moved(before: Decision, after: Decision) -> Mapping[int, Rank]:
    """Return the tasks that have moved to another primary, with the new one."""
    tasks = range(len(after.layout.replicas))
    return {
        task: after.layout.primary(task) for task in tasks if before.layout.primary(task) != after.layout.primary(task)
    }
