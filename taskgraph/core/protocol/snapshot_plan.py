"""The boundaries at which all ranks take snapshots: a fixed grid, or those that the commits choose.

Ranks have their own clocks and their own costs, but must take snapshots at the same boundaries. So each sends a `Vote`
with its contribution, and the commit has the outcome. That costs no message. A rank takes its snapshot before it
contributes, so the vote at the end of epoch e is about the end of the next epoch: boundary e + 2.

An epoch may turn out to be long after such a vote has passed over its end. If the state of all ranks is small, the
commit can then choose the boundary e + 1 too, at which all ranks are waiting. They take a *late* snapshot, and go on
once it is safe.
"""

from __future__ import annotations

from collections.abc import Sequence
from enum import IntEnum
from typing import NamedTuple

from taskgraph.ids import Epoch

SLOTS = 3
"""The most snapshots of a task that a host keeps, the safe one included."""
FEW_SLOTS = 2
"""The same for a large state. The third slot only lets a rank save again before its last snapshot is safe."""
ON_DISK = 0
"""The number of slots of a job whose snapshots are its checkpoints (`taskgraph.core.protocol.on_disk`)."""

REMEMBERED = SLOTS + 1
"""So many chosen boundaries can lie above the safe one: a rank that waits for a slot still contributes."""

AHEAD = 2
"""In lockstep, a vote at the end of an epoch is about the boundary with a number that is so much higher."""


class Vote(IntEnum):
    """What a rank thinks of a snapshot at the end of the next epoch. The highest vote counts; an odd one says no.

    The lowest three are those of a rank with small state, in lockstep. So they count only if all ranks are like that.
    """

    CHEAP = 0
    """It can afford one."""
    SOON = 1
    """It can afford one within milliseconds."""
    OVERDUE = 2
    """It wants one, and a late one of the boundary that it has just reached."""
    PAYS = 4
    """It can afford one, and no late one."""
    LATER = 5
    """The last one has cost it too much."""
    WANTED = 6
    """Its calls of ``on_commit`` have waited long."""
    TOO_SOON = 7
    """The last one has cost it so much that the calls of all ranks have to wait."""
    NEEDED = 8
    """It needs one, whatever that costs the others."""


def first_chosen(safe: Epoch, boundary: Epoch) -> tuple[Epoch, ...]:
    """Return the boundaries that count as chosen when a generation resumes at `boundary`.

    Nobody has voted on the next one. And a rank without tasks does not know where the snapshots above `safe` lie that
    the others have kept, so there are as many as there can be.
    """
    return tuple(range(min(boundary, max(safe, boundary + AHEAD - SLOTS)), boundary + AHEAD))


def fills_slots(chosen: Sequence[Epoch], safe: Epoch, committed: Epoch, slots: int) -> bool:
    """Return True if the snapshots from `safe` to `committed` take all slots.

    It does not matter whether the next boundary is chosen. The job may end there, and then needs a snapshot too.
    """
    return 1 + sum(safe < boundary <= committed for boundary in chosen) >= slots


class SnapshotPlan(NamedTuple):
    """The boundaries with a snapshot, as far as a rank knows them.

    Attributes
    ----------
    every
        Epochs between two snapshots; None: the commits choose.
    chosen
        The newest boundaries that they have chosen, ascending.
    choices
        How many they have chosen, in all generations.
    slots
        The most snapshots of a task that a host keeps in this generation. All ranks must agree on it.
    """

    every: int | None
    chosen: tuple[Epoch, ...] = ()
    choices: int = 0
    slots: int = SLOTS

    def resumed(self, safe: Epoch, boundary: Epoch) -> SnapshotPlan:
        """Return the plan of a generation that resumes at `boundary`."""
        return self if self.every else SnapshotPlan(None, first_chosen(safe, boundary), self.choices + 1)

    def after(self, boundary: Epoch, vote: int) -> SnapshotPlan:
        """Return the plan after a commit, given the highest vote of all ranks on the boundary of the next commit."""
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
        """Return the boundaries whose snapshots are kept: `safe`, and all from there to `boundary`."""
        if self.every:
            return {safe, *range(-(-safe // self.every) * self.every, boundary + 1, self.every)}
        return {safe, *[chosen for chosen in self.chosen if safe <= chosen <= boundary]}

    def may_lack_slot(self, safe: Epoch, committed: Epoch) -> bool:
        """Return True if a rank may lack a free slot at the boundary after `committed`. No rank can be further."""
        if self.slots == ON_DISK:
            return False
        if self.every:
            return committed - safe >= (self.slots - 1) * self.every
        return fills_slots(self.chosen, safe, committed, self.slots)
