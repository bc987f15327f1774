"""The rules for a job that keeps its snapshots on disk instead of in memory.

Such a job pauses at a boundary, and writes its live state directly to a checkpoint. No host keeps a copy in a slot.

1. A boundary is written only once it is committed. A vote on the next snapshot therefore concerns the boundary that the
   same commit reaches, and the ranks run in lockstep.
2. No rank continues until the root has sent it the outcome of the write (`Topic.WRITTEN`).
3. A boundary is safe only if its checkpoint is complete and announced in etcd. If the write fails, the job continues.
4. If a rank stops waiting for its write, the file is never published, because the state may have changed while it was
   being written.
5. If a task has ended the job at a boundary, the checkpoint records the exit status, since there is no slot to record
   it.
6. A generation that resumes from snapshots in memory writes them to disk before it runs any epoch.
"""

from __future__ import annotations

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.replication import OwnSnapshots, Sending
from taskgraph.core.protocol.snapshot_plan import SnapshotPlan
from taskgraph.ids import Epoch, Host, Rank


def is_safe(*, is_complete: bool, is_last: bool) -> bool:
    """Return True if a boundary counts as safe after an attempt to write it.

    The job's last boundary always does, so that a failing store cannot keep the job from returning its result.
    """
    return is_complete or is_last


def may_publish(*, is_abandoned: bool) -> bool:
    """Return True if a file that was written from the live state may be published under its final name (rule 4)."""
    return not is_abandoned


def recorded_status(exit_status: int, *, ran_out: bool) -> int:
    """Return the exit status to record in a checkpoint.

    It is `NO_END` if the job merely `ran_out` of epochs, because a later run may ask for more.
    """
    return NO_END if ran_out else exit_status


def is_durable(decision: Decision) -> bool:
    """Return True if a generation's resume boundary can be restored without any host: from a checkpoint or ``init``."""
    return decision.checkpoint is not None or decision.boundary == 0


def longest_interval_s(max_lost_s: float, cost_s: float) -> float:
    """Return how long a job may compute between two checkpoints, each of which takes `cost_s`.

    If `max_lost_s` is too short to be met, the job still spends half of its time computing.
    """
    return max(0.9 * max_lost_s - cost_s, cost_s)


class SnapshotsOnDisk(OwnSnapshots):
    """Tracks which boundary a rank has to write to disk, and whether the rank has learned the outcome."""

    def __init__(self, decision: Decision, rank: Rank, host: Host) -> None:
        super().__init__(decision, rank, host, (), {})
        self._due = decision.boundary
        self._written = self._settled = self._safe = decision.boundary if is_durable(decision) else -1

    @property
    def safe(self) -> Epoch:
        """The newest boundary that is safe in the sense of `is_safe` or `is_durable`, or -1."""
        return self._safe

    @property
    def are_pending(self) -> bool:
        """Whether this rank has yet to write a boundary, or to learn the outcome of the write."""
        return min(self._written, self._settled) < self._due

    @property
    def can_begin(self) -> bool:
        """Whether this rank has to write a boundary."""
        return self._written < self._due

    @property
    def is_behind(self) -> bool:
        """False: no copies are sent."""
        return False

    @property
    def have_backups(self) -> bool:
        """False: no copies are sent."""
        return False

    def are_settled(self, safe: Epoch, plan: SnapshotPlan) -> bool:
        """Return False, which keeps the compiled fast path off. It supports only snapshots in slots."""
        return False

    def reached(self, boundary: Epoch, plan: SnapshotPlan) -> None:
        """Do nothing: only a commit makes a boundary due."""

    def must_have(self, boundary: Epoch) -> None:
        """Make a committed boundary due."""
        self._due = boundary

    def taken(self) -> list[Sending]:
        """Note that this rank has finished its attempt to write its files, successfully or not."""
        self._written = self._due
        return []

    def restored(self) -> list[Sending]:
        """Return no copies."""
        return []

    def settle(self, boundary: Epoch, *, is_safe: bool) -> None:
        """Note the outcome of writing `boundary`, as the root has announced it."""
        self._settled = boundary
        if is_safe:
            self._safe = boundary
