"""Work out which ranks exchange control messages and snapshot copies.

MPI delivers a message only if the receiver has posted a receive for its sender, and each posted receive makes every
poll slower. A rank therefore listens only to a few ranks, its *contacts*, and sends only to them. The relation is
symmetric, because both ranks derive it from the same decision. A message for any other rank is relayed along the commit
tree (`tree.next_hop`).
"""

from __future__ import annotations

from collections.abc import Iterable

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.tree import TreePlace, tree_place
from taskgraph.ids import Rank, ReplicatedId


def layout_contacts(decision: Decision, rank: Rank) -> set[Rank]:
    """Return the neighbors of `rank` in the commit tree, and the primaries and backups of the tasks that it holds."""
    contacts = set(tree_place(decision.live, rank).neighbors)
    for _, replicas in decision.layout.runs:
        if rank in replicas:
            contacts.update(replicas)
    return contacts - {rank}


def group_place(decision: Decision, rank: Rank, replicated: ReplicatedId) -> TreePlace:
    """Return the parent and children of `rank` in the tree of the ranks that have a replica of a replicated object."""
    return tree_place(sorted(set(map(decision.layout.primary, replicated.group))), rank)


def group_contacts(decision: Decision, rank: Rank, objects: Iterable[ReplicatedId]) -> set[Rank]:
    """Return the ranks with which `rank` compares its replicated `objects`, known once its tasks are built."""
    return {other for replicated in objects for other in group_place(decision, rank, replicated).neighbors}
