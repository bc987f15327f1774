"""Plan one rank's work in a collective of a graph: which partial results it receives, combines and sends.

The *sources* of a collective are the tasks that put a value, and its *receivers* are the tasks that get the result. A
*part* is a partial result: the combined values of a range of consecutive sources, which is a node of the tree in
`core.protocol.reduction_tree`. A rank only ever combines and sends whole parts. The layout therefore decides which rank
computes a part, but never changes the part's value, so the result has the same bits in every layout.

A peer rank is identified by one of its tasks. A *place* is an index into a list of the collective's tasks.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from taskgraph.core.protocol.piece_plan import PiecePlan
from taskgraph.core.protocol.reduction_tree import Join, Node, joins, middle_of, spread
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import CollectiveId, Host, Rank, TaskId


class TreePart(NamedTuple):
    """A node of the reduction tree whose value this rank computes or receives.

    Attributes
    ----------
    start, end
        The part combines the values of ``sources[start:end]``.
    parent
        The index, in `CollectivePlan.parts`, of the part that is computed from this part and its sibling. None if this
        rank does not compute the parent, or there is none.
    source
        A task of the rank that sends this part. None if this rank computes the part, or if one of its own tasks puts
        it.
    to
        One task of each rank to which this rank sends the part.
    """

    start: int
    end: int
    parent: int | None
    source: TaskId | None
    to: tuple[TaskId, ...]


class CollectivePlan(NamedTuple):
    """The work of one rank in one collective.

    Attributes
    ----------
    parts
        The parts that the rank computes or receives. Each part comes after its parent.
    leaves
        For each source on this rank, the index of the part that it puts.
    readers
        The tasks of this rank that get the result. If there are any, the result is ``parts[0]``.
    processes
        The number of ranks that take part.
    """

    parts: Sequence[TreePart]
    leaves: Mapping[TaskId, int]
    readers: Sequence[TaskId]
    processes: int


def plan(collective: CollectiveId, ranks: Sequence[Rank], host_of: Mapping[Rank, Host], own: Rank) -> CollectivePlan:
    """Return the plan of the rank `own`, which runs a source or a receiver. `ranks` gives the rank of each task."""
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
    """The plan of a rank for values that are sent in chunks: large values of a collective, a scatter or an exchange.

    Attributes
    ----------
    plan
        The plan for the chunks. It identifies each rank by the lowest of the rank's tasks in the collective.
    process_of
        For each task of the collective, the task that identifies its rank in `plan`.
    """

    plan: PiecePlan
    process_of: Mapping[TaskId, int]


def piece_routes(
    collective: CollectiveId, ranks: Sequence[Rank], host_of: Mapping[Rank, Host], own: Rank
) -> PieceRoutes:
    """Return the chunk routes of the rank `own`, which runs a source or a receiver. The arguments are as for `plan`."""
    firsts: dict[Rank, TaskId] = {}
    tasks = sorted({*collective.sources, *collective.receivers})
    process_of = {task: firsts.setdefault(ranks[task], task) for task in tasks}
    hosts = {task: host_of[rank] for rank, task in firsts.items()}
    return PieceRoutes(PiecePlan(hosts, [process_of[task] for task in collective.sources], firsts[own]), process_of)


def _processes(
    tasks: Sequence[TaskId], ranks: Sequence[Rank], host_of: Mapping[Rank, Host]
) -> tuple[dict[Rank, int], list[int]]:
    """Return the index in `tasks` of each rank's first task, and a number for the host of each of `tasks`."""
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
    """Return the parts of rank `own` when all ranks get the result: each rank computes all ancestors of its tasks."""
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
    """Return the parts of rank `own` when only the task `root` gets the result.

    Each node is computed by a single rank: by the rank of `root` if that rank runs one of the node's sources, and
    otherwise by the rank of the node's first source.
    """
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
