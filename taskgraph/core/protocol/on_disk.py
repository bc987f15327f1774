"""Snapshots on disk: the job pauses at a boundary, and writes its live state to a checkpoint. No host keeps a copy.

1. A boundary is written only once it is committed. So a vote is about the boundary that its own commit reaches, and the
   ranks run in lockstep.
2. No rank goes on before the root has told it the outcome (`Topic.WRITTEN`).
3. A boundary is safe only if its checkpoint is complete, and etcd knows it. If the write fails, the job goes on.
4. A write that its rank has stopped waiting for is never published, since the state has changed under it.
5. A checkpoint of the boundary at which a task has ended the job records the status. No slot does.
6. A generation that resumes from snapshots in memory writes them first.
"""

from __future__ import annotations

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.replication import OwnSnapshots, Sending
from taskgraph.core.protocol.snapshot_plan import SnapshotPlan
from taskgraph.ids import Epoch, Host, Rank


def is_safe(*, is_complete: bool, is_last: bool) -> bool:
    """Return True if a boundary counts as safe after an attempt to write it.

    The last one always does: a failing store must not keep a job from its result.
    """
    return is_complete or is_last


def may_publish(*, is_abandoned: bool) -> bool:
    """Return True if a file that was written from the live state may get its name."""
    return not is_abandoned


def recorded_status(exit_status: int, *, ran_out: bool) -> int:
    """Return the status that a checkpoint records. A job that has only run out of epochs may be given more."""
    return NO_END if ran_out else exit_status


def is_durable(decision: Decision) -> bool:
    """Return True if the boundary at which a generation resumes needs no host: a checkpoint or ``init`` has it."""
    return decision.checkpoint is not None or decision.boundary == 0


def longest_interval_s(max_lost_s: float, cost_s: float) -> float:
    """Return how long a job may compute between two checkpoints, each of which takes `cost_s`.

    If the limit cannot be met, the job still computes half of the time.
    """
    return max(0.9 * max_lost_s - cost_s, cost_s)


class SnapshotsOnDisk(OwnSnapshots):
    """Which boundary a rank has to write, and whether it knows the outcome."""

    def __init__(self, decision: Decision, rank: Rank, host: Host) -> None:
        super().__init__(decision, rank, host, (), {})
        self._due = decision.boundary
        self._written = self._settled = self._safe = decision.boundary if is_durable(decision) else -1

    @property
    def safe(self) -> Epoch:
        """The newest boundary that needs no host."""
        return self._safe

    @property
    def are_pending(self) -> bool:
        """Whether this rank has to write a boundary, or to hear of its outcome."""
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
        """Return False: the fast path knows only slots."""
        return False

    def reached(self, boundary: Epoch, plan: SnapshotPlan) -> None:
        """Do nothing: only a commit makes a boundary due."""

    def must_have(self, boundary: Epoch) -> None:
        """Make a committed boundary due."""
        self._due = boundary

    def taken(self) -> list[Sending]:
        """Note that this rank is done with its files, whether it has written them or not."""
        self._written = self._due
        return []

    def restored(self) -> list[Sending]:
        """Return no copies."""
        return []

    def settle(self, boundary: Epoch, *, is_safe: bool) -> None:
        """Note the outcome of a boundary."""
        self._settled = boundary
        if is_safe:
            self._safe = boundary
