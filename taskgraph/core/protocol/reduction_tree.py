"""The binary tree that fixes the order in which a collective combines values, and the messages that this needs.

The collectives of graphs and of `tg.run` first combine the values of neighboring tasks, then neighboring pairs, then
groups of four, and so on. This order depends only on the number of tasks, so a floating-point result has the same bits
on any number of processes.

Tasks are identified by their positions in their group, and each process by the first task that it runs.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from taskgraph.data_classes import NamedTuple


class Join(NamedTuple):
    """An inner node of the tree, which combines two subtrees, as one process sees it.

    Attributes
    ----------
    left, right
        The two subtrees. Each is a `Join`, a task if it is a leaf, or None if this process runs none of its tasks.
    source
        The process that sends the result of the subtree which is None, or -1 if this process computes both.
    left_to, right_to
        The processes to which this process sends the result of the left or right subtree, in the order of sending.
    """

    left: Join | int | None
    right: Join | int | None
    source: int
    left_to: tuple[int, ...]
    right_to: tuple[int, ...]


Node = Join | int | None


def joins(first_tasks: Sequence[int], hosts: Sequence[int], own: int) -> Node:
    """Return the tree as the process `own` sees it.

    If all processes of a host have the same number of tasks, and that number is a power of two, they need one round of
    messages per level of the tree. The result of a subtree is sent to each other host only once.

    Parameters
    ----------
    first_tasks
        For each task, the first task of its process. That task sends and receives on behalf of the whole process.
    hosts
        For each task, the number of its host.
    own
        The first task of this process.
    """

    def part(start: int, end: int) -> tuple[dict[int, None], Node]:
        """Return the processes that run the tasks from `start` to `end`, and the subtree over these tasks."""
        if end - start == 1:
            return {first_tasks[start]: None}, start if first_tasks[start] == own else None
        middle = middle_of(start, end)
        (lefts, left), (rights, right) = part(start, middle), part(middle, end)
        if left is None and right is None:
            return lefts | rights, None
        left_source, left_to = spread(lefts, list(lefts | rights), hosts, own)
        right_source, right_to = spread(rights, list(rights | lefts), hosts, own)
        return lefts | rights, Join(left, right, max(left_source, right_source), left_to, right_to)

    return part(0, len(first_tasks))[1]


def middle_of(start: int, end: int) -> int:
    """Return the position at which the tree splits the tasks from `start` to `end` into two subtrees."""
    return start + (1 << (end - start - 1).bit_length() - 1)


def _by_host(processes: Sequence[int], hosts: Sequence[int]) -> dict[int, list[int]]:
    """Group processes, each named by its first task, by the numbers of their hosts. Keep their order."""
    found: dict[int, list[int]] = {}
    for process in dict.fromkeys(processes):
        found.setdefault(hosts[process], []).append(process)
    return found


def spread(holders: Collection[int], order: list[int], hosts: Sequence[int], own: int) -> tuple[int, tuple[int, ...]]:
    """Plan the broadcast of a value from the processes `holders` to the other processes in `order`.

    The value first goes to one process on each host, and then spreads within the hosts. `order` lists all processes,
    with the holders first.

    Returns
    -------
    tuple
        The process from which `own` receives the value, or -1 if there is none, and the processes to which `own` sends
        it.
    """
    groups = _by_host(order, hosts)
    source, to = -1, []
    for group in [near[0] for near in groups.values()], groups[hosts[own]]:
        if own not in group:
            continue
        at, have = group.index(own), max(1, sum(one in holders for one in group))
        while have < len(group):  # each round doubles the number of processes that have the value
            if at < have and at + have < len(group):
                to.append(group[at + have])
            elif have <= at < 2 * have:
                source = group[at - have]
            have *= 2
    return source, tuple(to)
