"""The tree over the live ranks, along which reports are gathered at the root and results are broadcast from it.

Commits use this tree, and so does the detection of quiescence in `tg.run`. It is laid out like a heap with
`thresholds.FANOUT` children per node, so each rank can compute its neighbors from the sorted list of live ranks.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence

from taskgraph import thresholds
from taskgraph.data_classes import dataclass
from taskgraph.ids import Rank


def parent(index: int) -> int:
    """Return the parent of a node that is not the root. Nodes are numbered from the root, level by level."""
    return (index - 1) // thresholds.FANOUT


def children(index: int, size: int) -> range:
    """Return the children of a node in a tree of `size` nodes."""
    first = thresholds.FANOUT * index + 1
    return range(first, min(first + thresholds.FANOUT, size))


def subtree(live: Sequence[Rank], rank: Rank) -> list[Rank]:
    """Return `rank` and all its descendants in the tree over the `live` ranks."""
    indices = [live.index(rank)]
    for index in indices:
        indices += children(index, len(live))
    return [live[index] for index in indices]


def next_hop(live: Sequence[Rank], rank: Rank, destination: Rank) -> Rank:
    """Return the neighbor of a rank that lies on the path to another rank, in the tree over the live ranks."""
    own, index = bisect_left(live, rank), bisect_left(live, destination)
    while index > own:
        if parent(index) == own:
            return live[index]
        index = parent(index)
    return live[parent(own)]


@dataclass(frozen=True, slots=True)
class TreePlace:
    """The neighbors of a rank in the tree."""

    parent: Rank | None
    children: tuple[Rank, ...]

    @property
    def neighbors(self) -> tuple[Rank, ...]:
        """The parent, if there is one, and the children."""
        return self.children if self.parent is None else (self.parent, *self.children)


def tree_place(live: Sequence[Rank], rank: Rank) -> TreePlace:
    """Return the place of `rank` in the tree over the live ranks, given in ascending order."""
    index = live.index(rank)
    return TreePlace(
        None if index == 0 else live[parent(index)], tuple(live[child] for child in children(index, len(live)))
    )
