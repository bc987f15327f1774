"""Which ranks exchange control messages and copies.

MPI delivers a message only if the receiver has opened a receive for its sender, and each open receive makes every poll
slower. So a rank listens only to its *contacts*, and sends only to them. The relation is symmetric, because both ranks
derive it from the same decision. A message for any other rank is relayed along the commit tree (`tree.next_hop`).
"""

from __future__ import annotations

from collections.abc import Iterable

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.tree import TreePlace, tree_place
from taskgraph.ids import Rank, ReplicatedId


def layout_contacts(decision: Decision, rank: Rank) -> set[Rank]:
    """Return the neighbors of a rank in the commit tree, and the ranks with replicas of the same tasks."""
    contacts = set(tree_place(decision.live, rank).neighbors)
    for _, replicas in decision.layout.runs:
        if rank in replicas:
            contacts.update(replicas)
    return contacts - {rank}


def group_place(decision: Decision, rank: Rank, replicated: ReplicatedId) -> TreePlace:
    """Return the place of a rank in the tree of the ranks that run the tasks of a replicated object."""
    return tree_place(sorted(set(map(decision.layout.primary, replicated.group))), rank)


def group_contacts(decision: Decision, rank: Rank, objects: Iterable[ReplicatedId]) -> set[Rank]:
    """Return the ranks with which a rank compares its replicated objects. They are known once its tasks are built."""
    return {other for replicated in objects for other in group_place(decision, rank, replicated).neighbors}
