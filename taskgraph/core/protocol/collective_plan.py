"""What one rank does for a collective channel of a graph: which parts it receives, combines and sends.

A *part* is the combination of the values of some neighboring tasks, a node of `core.protocol.reduction_tree`. A
rank combines the whole parts that it has, and sends only those. So the layout decides who computes a part, and never
what it is.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from taskgraph.core.protocol.piece_plan import PiecePlan
from taskgraph.core.protocol.reduction_tree import Join, Node, joins, middle_of, spread
from taskgraph.ids import CollectiveId, Host, Rank, TaskId


class TreePart(NamedTuple):
    """A node of the tree that a rank has at some time.

    Attributes
    ----------
    start, end
        It combines the values of the sources at these places, without `end`.
    parent
        The index of the part that it is a half of; None if this rank does not compute that.
    source
        A task of the rank that sends it; None if this rank computes it, or a task here puts it.
    to
        A task of each rank that gets it from this one.
    """

    start: int
    end: int
    parent: int | None
    source: TaskId | None
    to: tuple[TaskId, ...]


class CollectivePlan(NamedTuple):
    """The work of one rank.

    Attributes
    ----------
    parts
        Each comes after its parent.
    leaves
        For each source on this rank, the index of the part that it puts.
    readers
        The tasks of this rank that get the result. If there are any, that is the first part.
    processes
        The number of ranks that take part.
    """

    parts: Sequence[TreePart]
    leaves: Mapping[TaskId, int]
    readers: Sequence[TaskId]
    processes: int


def plan(collective: CollectiveId, ranks: Sequence[Rank], host_of: Mapping[Rank, Host], own: Rank) -> CollectivePlan:
    """Return the work of a rank that runs a source or a receiver. `ranks` has the rank of each task of the job."""
    sources = collective.sources
    if collective.pattern.puts == "root":
        parts = [_broadcast(collective, ranks, host_of, own)]
    elif collective.root is None:
        parts = _to_all(sources, ranks, host_of, own)
    else:
        parts = _to_root(sources, collective.root, ranks, own)
    leaves = {
        sources[part.start]: index
        for index, part in enumerate(parts)
        if part.end - part.start == 1 and part.source is None
    }
    readers = [task for task in collective.receivers if ranks[task] == own]
    return CollectivePlan(parts, leaves, readers, len({ranks[task] for task in (*sources, *collective.receivers)}))


class PieceRoutes(NamedTuple):
    """The plan of a rank for the long values of a collective, and for a scatter or an exchange.

    Attributes
    ----------
    plan
        It names each rank by the first of its tasks in the collective.
    process_of
        That name, for each task of the collective.
    """

    plan: PiecePlan
    process_of: Mapping[TaskId, int]


def piece_routes(
    collective: CollectiveId, ranks: Sequence[Rank], host_of: Mapping[Rank, Host], own: Rank
) -> PieceRoutes:
    """Return the routes of a rank that runs a source or a receiver. The arguments are those of `plan`."""
    firsts: dict[Rank, TaskId] = {}
    tasks = sorted({*collective.sources, *collective.receivers})
    process_of = {task: firsts.setdefault(ranks[task], task) for task in tasks}
    hosts = {task: host_of[rank] for rank, task in firsts.items()}
    return PieceRoutes(PiecePlan(hosts, [process_of[task] for task in collective.sources], firsts[own]), process_of)


def _processes(
    tasks: Sequence[TaskId], ranks: Sequence[Rank], host_of: Mapping[Rank, Host]
) -> tuple[dict[Rank, int], list[int]]:
    """Return the first place of each rank among some tasks, and the number of the host at each place."""
    firsts: dict[Rank, int] = {}
    numbers: dict[Host, int] = {}
    for place, task in enumerate(tasks):
        firsts.setdefault(ranks[task], place)
    return firsts, [numbers.setdefault(host_of[ranks[task]], len(numbers)) for task in tasks]


def _broadcast(collective: CollectiveId, ranks: Sequence[Rank], host_of: Mapping[Rank, Host], own: Rank) -> TreePart:
    tasks = [*collective.sources, *collective.receivers]
    firsts, hosts = _processes(tasks, ranks, host_of)
    source, to = spread({0}, list(firsts.values()), hosts, firsts[own])
    return TreePart(0, 1, None, None if source < 0 else tasks[source], tuple(tasks[place] for place in to))


def _to_all(tasks: Sequence[TaskId], ranks: Sequence[Rank], host_of: Mapping[Rank, Host], own: Rank) -> list[TreePart]:
    """Return the parts of a collective in which each rank computes all nodes above its tasks."""
    firsts, hosts = _processes(tasks, ranks, host_of)
    parts: list[TreePart] = []

    def add(node: Node, start: int, end: int, parent: int | None, source: int, to: Sequence[int]) -> None:
        index = len(parts)
        parts.append(
            TreePart(start, end, parent, tasks[source] if node is None else None, tuple(tasks[at] for at in to))
        )
        if isinstance(node, Join):
            middle = middle_of(start, end)
            add(node.left, start, middle, index, node.source, node.left_to)
            add(node.right, middle, end, index, node.source, node.right_to)

    add(joins([firsts[ranks[task]] for task in tasks], hosts, firsts[own]), 0, len(tasks), None, -1, ())
    return parts


def _to_root(tasks: Sequence[TaskId], root: TaskId, ranks: Sequence[Rank], own: Rank) -> list[TreePart]:
    """Return the parts of a collective in which one rank computes each node: the root's, if it has a task there."""
    parts: list[TreePart] = []

    def add(start: int, end: int, parent: int | None, wanted_by: TaskId) -> None:
        owner = next((task for task in tasks[start:end] if ranks[task] == ranks[root]), tasks[start])
        index = None
        if ranks[owner] == own:
            index = len(parts)
            parts.append(TreePart(start, end, parent, None, () if ranks[wanted_by] == own else (wanted_by,)))
        elif ranks[wanted_by] == own:
            parts.append(TreePart(start, end, parent, owner, ()))
        if end - start > 1:
            middle = middle_of(start, end)
            add(start, middle, index, owner)
            add(middle, end, index, owner)

    add(0, len(tasks), None, root)
    return parts
