"""What one sidecar knows about the health of etcd, and when it gives up waiting for it."""

from __future__ import annotations

from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.outage import gives_up
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.rank_status import OVER, RankStatusTable
from taskgraph.data_classes import dataclass

log = shared_logger(__name__, among_hosts=False)

OVER_S = 3.0
"""How long this sidecar waits for etcd after another one on its host has marked the job as over, in seconds.

The other sidecar may simply have reached etcd first. This must be shorter than the grace period after which a rank that
has not noticed the end is killed.
"""

WIPED = "etcd has lost the keys of this run: it was wiped, or restored from an older state"


@dataclass(frozen=True, slots=True)
class Patience:
    """How long a sidecar waits for etcd.

    Attributes
    ----------
    own
        Whether the job started this etcd itself.
    lost_after_s
        See `taskgraph.core.protocol.outage.gives_up`.
    """

    own: bool
    lost_after_s: float


class EtcdState:
    """Tracks whether etcd answers, accepts writes, and still has the keys of this run.

    Parameters
    ----------
    patience
        How long to wait for etcd. With None, the sidecar waits forever.
    rank_status
        The status of the ranks of this host. It shows whether they make progress.
    """

    def __init__(self, patience: Patience | None = None, rank_status: RankStatusTable | None = None) -> None:
        self._patience = patience
        self._rank_status = rank_status
        self._away_since: float | None = None
        self._progress_at: float | None = None
        self._over_since: float | None = None
        self._full_since: float | None = None
        self._progress: tuple[int, ...] = ()
        self.wiped = False

    @property
    def away(self) -> bool:
        """Whether no endpoint answers."""
        return self._away_since is not None

    @property
    def usable(self) -> bool:
        """Whether etcd can be read and written."""
        return not self.away and not self.wiped

    @property
    def full(self) -> bool:
        """Whether etcd answers but refuses writes for lack of space."""
        return self._full_since is not None

    def set_full(self, why: str, now: float) -> None:
        """Record why etcd refuses all writes. An empty `why` means that it accepts them. `now` is in seconds."""
        if bool(why) != self.full:
            self._full_since = now if why else None
            why = f"{why}; no failure is recovered until etcd takes writes" if why else "etcd accepts writes again"
            log.warning("%s", why)

    def set_away(self, away: bool, now: float) -> None:
        """Record that an outage has begun or ended. `now` is in seconds."""
        if away != self.away:
            self._away_since = now if away else None

    def lose(self, why: str) -> None:
        """Record that etcd no longer has the keys of this run. The job runs on without etcd until a rank fails."""
        if not self.wiped:
            self.wiped = True
            log.warning("etcd is lost; the job continues, but cannot recover from another failure: %s", why)

    def give_up(self, now: float, failing: bool) -> Ending | None:
        """Return the ending if this sidecar has to end the job because of etcd, else None.

        Parameters
        ----------
        now
            The current time, in seconds.
        failing
            Whether a failure is known from which the job has not recovered.
        """
        if self._patience is None or self.usable:
            self._progress_at = self._over_since = None
            return self._give_up_full(now, failing)
        over = self._ended_by_another(now)
        if self.wiped:
            ending = Ending(status=1, message=f"{WIPED}; the job cannot recover from a failure")
            return ending if failing or over else None
        own, lost_after_s = self._patience.own, self._patience.lost_after_s
        away_s = now - (self._away_since or now)
        if not over and not gives_up(
            away_s, self._stalled_s(now), own=own, failure_known=failing, lost_after_s=lost_after_s
        ):
            return None
        whose = "the job's own etcd" if own else "etcd"
        why = ", and the job needs it to recover from a failure" if failing or over else ""
        return Ending(status=1, message=f"{whose} has not answered for {away_s:.0f} s{why}", lost=own)

    def _give_up_full(self, now: float, failing: bool) -> Ending | None:
        if self._patience is None or self._full_since is None or not failing:
            return None
        full_s = now - self._full_since
        if full_s <= self._patience.lost_after_s:
            return None
        why = f"etcd has accepted no writes for {full_s:.0f} s, and the job needs it to recover from a failure"
        return Ending(status=1, message=why, lost=self._patience.own)

    def suspended(self, now: float) -> None:
        """Restart all time measurements, because this process was suspended for a while."""
        self._away_since = now if self.away else None
        self._full_since = now if self.full else None
        self._progress_at = self._over_since = None

    def _ended_by_another(self, now: float) -> bool:
        """Return True if another sidecar of this host ended the job more than `OVER_S` seconds ago.

        That sidecar may know of a failure that this one has not heard of.
        """
        if self._rank_status is None or len(self._rank_status) == 0 or self._rank_status.abort_word(0) != OVER:
            return False
        if self._over_since is None:
            self._over_since = now
        return now - self._over_since > OVER_S

    def _stalled_s(self, now: float) -> float:
        progress = (
            () if self._rank_status is None else tuple(map(self._rank_status.progress, range(len(self._rank_status))))
        )
        if self._progress_at is None or progress != self._progress:
            self._progress_at, self._progress = now, progress
        return now - self._progress_at
