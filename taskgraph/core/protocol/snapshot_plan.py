"""Choose the boundaries at which all ranks take snapshots: at a fixed interval, or by a vote with each commit.

Each rank has its own clock and its own snapshot costs, but all ranks must take snapshots at the same boundaries. So
each rank adds a `Vote` to its report that an epoch is finished (its *contribution*), and the commit carries the
outcome. This needs no extra message. A rank takes its snapshot before it contributes, so the vote at the end of epoch e
comes too late for boundary e + 1. It decides on the end of the next epoch, which is boundary e + 2.

After the ranks have voted against a snapshot at the end of an epoch, that epoch may turn out to be long. If every rank
has small state, the commit of such an epoch e can therefore also choose boundary e + 1, at which all ranks are waiting.
They take a *late* snapshot there, and continue once it is safe.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum

from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch

SLOTS = 3
"""The maximum number of snapshots of a task that a host keeps, including the safe one."""
FEW_SLOTS = 2
"""Replaces `SLOTS` for large state. With two slots, a rank cannot save again until its last snapshot is safe."""
ON_DISK = 0
"""The number of slots of a job whose snapshots are its checkpoints (`taskgraph.core.protocol.on_disk`)."""

REMEMBERED = SLOTS + 1
"""The number of chosen boundaries that a plan remembers, which is the most that can lie above the safe boundary.

It exceeds `SLOTS` because a rank that is waiting for a free slot still contributes to commits.
"""

AHEAD = 2
"""In lockstep, the vote at the end of epoch e decides on boundary ``e + AHEAD``."""


class Vote(IntEnum):
    """A rank's vote on a snapshot at the end of the next epoch. The highest vote wins, and odd values mean no.

    Only a rank that has small state and runs in lockstep casts the lowest three votes. One of them therefore wins only
    if this is true of all ranks.
    """

    CHEAP = 0
    """Yes: the rank has small state, and can afford a snapshot."""
    SOON = 1
    """No, but the rank will be able to afford a snapshot within milliseconds."""
    OVERDUE = 2
    """Yes, and the rank also wants a late snapshot of the boundary that it has just reached."""
    PAYS = 4
    """Yes: the rank can afford a snapshot, but not a late one."""
    LATER = 5
    """No: the rank's last snapshot was too expensive to take another yet."""
    WANTED = 6
    """Yes: the rank's ``on_commit`` calls have waited a long time for a snapshot."""
    TOO_SOON = 7
    """No, even if ``on_commit`` calls are waiting on other ranks: the rank's last snapshot was too expensive."""
    NEEDED = 8
    """Yes: the rank needs a snapshot, whatever that costs the other ranks."""


def first_chosen(safe: Epoch, boundary: Epoch) -> tuple[Epoch, ...]:
    """Return the boundaries that count as chosen for a snapshot when a generation resumes at `boundary`.

    They include ``boundary + 1``, because no vote on it has taken place. Other ranks may also have kept snapshots
    between `safe` and `boundary`. A rank without tasks cannot know which, so all ranks assume as many as the slots
    allow.
    """
    return tuple(range(min(boundary, max(safe, boundary + AHEAD - SLOTS)), boundary + AHEAD))


def fills_slots(chosen: Sequence[Epoch], safe: Epoch, committed: Epoch, slots: int) -> bool:
    """Return True if the snapshots from `safe` to `committed` occupy all slots.

    It does not matter whether the next boundary is chosen: the job may end there, and then needs a slot in any case.
    """
    return 1 + sum(safe < boundary <= committed for boundary in chosen) >= slots


class SnapshotPlan(NamedTuple):
    """The boundaries with a snapshot, as far as a rank knows them.

    Attributes
    ----------
    every
        The fixed number of epochs between two snapshots, or None if votes choose the boundaries.
    chosen
        The newest boundaries that votes have chosen, in ascending order.
    choices
        The number of such choices so far, over all generations.
    slots
        The maximum number of snapshots of a task that a host keeps in this generation. All ranks must agree on it.
    """

    every: int | None
    chosen: tuple[Epoch, ...] = ()
    choices: int = 0
    slots: int = SLOTS

    def resumed(self, safe: Epoch, boundary: Epoch) -> SnapshotPlan:
        """Return the plan of a generation that resumes at `boundary`."""
        return self if self.every else SnapshotPlan(None, first_chosen(safe, boundary), self.choices + 1)

    def after(self, boundary: Epoch, vote: int) -> SnapshotPlan:
        """Return the plan after a commit that carries the winning `vote` on a snapshot at `boundary`."""
        if self.every or vote % 2:
            return self
        return SnapshotPlan(None, (*self.chosen, boundary)[-REMEMBERED:], self.choices + 1, self.slots)

    def is_due(self, boundary: Epoch) -> bool:
        """Return True if a boundary has a snapshot."""
        return boundary % self.every == 0 if self.every else boundary in self.chosen

    def newest(self, boundary: Epoch) -> Epoch:
        """Return the newest boundary with a snapshot that is not above `boundary`; -1 if none is known."""
        if self.every:
            return boundary // self.every * self.every
        return max([chosen for chosen in self.chosen if chosen <= boundary], default=-1)

    def count(self, boundary: Epoch) -> int:
        """Return a number that grows by one with each boundary that has a snapshot, up to `boundary`."""
        if self.every:
            return boundary // self.every
        return self.choices - sum(chosen > boundary for chosen in self.chosen)

    def kept(self, safe: Epoch, boundary: Epoch) -> set[Epoch]:
        """Return the boundaries whose snapshots are kept: `safe`, and the planned ones from there to `boundary`."""
        if self.every:
            return {safe, *range(-(-safe // self.every) * self.every, boundary + 1, self.every)}
        return {safe, *[chosen for chosen in self.chosen if safe <= chosen <= boundary]}

    def may_lack_slot(self, safe: Epoch, committed: Epoch) -> bool:
        """Return True if a rank may lack a free slot at the boundary after `committed`, the furthest it can reach."""
        if self.slots == ON_DISK:
            return False
        if self.every:
            return committed - safe >= (self.slots - 1) * self.every
        return fills_slots(self.chosen, safe, committed, self.slots)
