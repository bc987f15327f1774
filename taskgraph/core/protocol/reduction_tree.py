"""The tree along which the collectives of graphs and of `tg.run` combine values, and its way between processes.

It joins neighbors first, then pairs, then groups of four. The order depends on the number of tasks alone, so the result
has the same bits on any number of processes. Tasks are named by their places in their group.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from typing import NamedTuple


class Join(NamedTuple):
    """A node of the tree, as one process sees it.

    Attributes
    ----------
    left, right
        The two parts: a `Join`, or the task for a part of one task. None: this process runs no task of this part.
    source
        The task that sends the missing part, or -1.
    left_to, right_to
        The tasks that get a part from this process, in this order.
    """

    left: Join | int | None
    right: Join | int | None
    source: int
    left_to: tuple[int, ...]
    right_to: tuple[int, ...]


Node = Join | int | None


def joins(first_tasks: Sequence[int], hosts: Sequence[int], own: int) -> Node:
    """Return the tree, as the process of the task `own` sees it.

    If the processes of a host have the same power of two of tasks each, they need one round of messages for each level
    of the tree. Each part of the tree travels to another host once.

    Parameters
    ----------
    first_tasks
        For each task the first task of its process. This one sends and receives for the others.
    hosts
        For each task the number of its host.
    own
        One of these first tasks.
    """

    def part(start: int, end: int) -> tuple[dict[int, None], Node]:
        """Return the first task of each process that runs tasks from `start` to `end`, and their tree."""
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
    """Return where the tree divides the tasks from `start` to `end`."""
    return start + (1 << (end - start - 1).bit_length() - 1)


def _by_host(processes: Sequence[int], hosts: Sequence[int]) -> dict[int, list[int]]:
    """Group processes, each named by its first task, by the numbers of their hosts. Keep their order."""
    found: dict[int, list[int]] = {}
    for process in dict.fromkeys(processes):
        found.setdefault(hosts[process], []).append(process)
    return found


def spread(holders: Collection[int], order: list[int], hosts: Sequence[int], own: int) -> tuple[int, tuple[int, ...]]:
    """Return from whom a process gets what the holders have, or -1, and to whom it passes this on.

    It travels to one process of each host, and then within the hosts. `order` has all processes, the holders first.
    """
    groups = _by_host(order, hosts)
    source, to = -1, []
    for group in [near[0] for near in groups.values()], groups[hosts[own]]:
        if own not in group:
            continue
        at, have = group.index(own), max(1, sum(one in holders for one in group))
        while have < len(group):  # in each round the number of processes that have it doubles
            if at < have and at + have < len(group):
                to.append(group[at + have])
            elif have <= at < 2 * have:
                source = group[at - have]
            have *= 2
    return source, tuple(to)
