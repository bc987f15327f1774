"""The messages of the collectives, and the order in which they combine values.

Rule 1: values are combined along a binary tree over the tasks: first neighbors, then pairs, then groups of four. The
order depends on the number of tasks alone, so the result has the same bits on any number of processes.
Rule 2: a task may return from some collectives before others have called them, and a failure may move tasks in between.
So their messages depend on the tasks alone.
Rule 3: no task returns from an allreduce before all tasks have called it. So its messages may depend on where the tasks
run: the tasks of one process combine their values first, then the processes of one host (`_native.messaging.comm`).

Long arrays travel in pieces (`taskgraph.loops.run.comm.pieces`).
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any, NamedTuple, Protocol

from taskgraph import thresholds
from taskgraph._native.messaging.comm import Placeholder
from taskgraph.core.protocol.reduction_tree import Node, joins, middle_of
from taskgraph.core.tasks.pieces import is_short
from taskgraph.ids import Rank, TaskId
from taskgraph.loops.run.comm.operations import Combine


class RankTree(NamedTuple):
    """The tree over the tasks of a communicator, as one process sees it.

    Attributes
    ----------
    first_task
        The first task of this process. It sends and receives for the others.
    others
        The other tasks of this process, if this task is the first.
    root
        The whole tree, if this task is the first.
    first_tasks, hosts
        For each task the first task of its process, and the number of its host.
    processes
        The number of processes.
    """

    first_task: int
    others: list[int]
    root: Node
    first_tasks: list[int]
    hosts: list[int]
    processes: int


def tree(ranks: Sequence[Rank], hosts: Sequence[int], group: Sequence[TaskId], own: int) -> RankTree:
    """Return the tree for a task.

    Parameters
    ----------
    ranks, hosts
        The rank that runs each task of the job, and the number of its host.
    group
        The tasks of the communicator.
    own
        The place of the task in the group.
    """
    firsts: dict[Rank, int] = {}
    first_tasks = [firsts.setdefault(ranks[task], at) for at, task in enumerate(group)]
    hosts = [hosts[task] for task in group]
    others = [at for at, first_task in enumerate(first_tasks) if first_task == own != at]
    root = joins(first_tasks, hosts, own) if first_tasks[own] == own else None
    return RankTree(first_tasks[own], others, root, first_tasks, hosts, len(firsts))


class Members(Protocol):
    """The communicator that a collective belongs to."""

    @property
    def rank(self) -> int:
        """The number of this task."""

    @property
    def size(self) -> int:
        """The number of tasks."""

    def _say(self, tag: int, to: int, value: object) -> None:
        """Send a value."""

    def _hear(self, tag: int, source: int) -> Any:
        """Receive a value. Raises UsageError if it comes from another call."""


class Collective:
    """One call of a collective by one task. Its messages depend on the tasks alone.

    Parameters
    ----------
    members
        The communicator.
    tag
        The description of the call. All tasks have to make the same one.
    root
        The root of the call.
    """

    def __init__(self, members: Members, tag: int, root: int = 0) -> None:
        self._members = members
        self.tag = tag
        self._root = root
        self._rank = members.rank
        self._size = members.size

    def _say(self, to: int, value: object) -> None:
        self._members._say(self.tag, to, value)

    def _hear(self, source: int) -> Any:
        return self._members._hear(self.tag, source)

    def reduce(self, value: Any, combine: Combine, form: object = None) -> Any:
        """Combine the values of all tasks in their order. Return the result on the root.

        If all tasks give the same `form`, that of a long array, nothing is combined, and each gets a `Placeholder`.
        """
        totals = self._up(value, combine, form)
        if not totals:
            return _LONG
        if self._rank == 0 and self._root:
            self._say(self._root, totals[-1])
        if self._rank != self._root:
            return None
        return self._hear(0) if self._root else totals[-1]

    def _way_up(self) -> tuple[int, list[int]]:
        """Return the task that gets the total of this one, and those whose totals this one gets. Task 0 is the top."""
        below, step = [], 1
        while self._rank + step < self._size and not self._rank & step:
            below.append(self._rank + step)
            step *= 2
        return self._rank & self._rank - 1, below

    def _up(self, value: Any, combine: Combine, form: object) -> list[Any]:
        """Combine values towards task 0. Return the own value, and the total after each task below this one.

        A task with a long array sends its form first, and is told whether all have the same. If so, return nothing.
        """
        above, below = self._way_up()
        heard = [self._hear(task) for task in below]
        is_long = form is not None and all(isinstance(one, Placeholder) and one.form == form for one in heard)
        if is_long and self._rank:
            self._say(above, Placeholder(form))
            is_long = self._hear(above)
        for task, one in zip(below, heard, strict=True):
            if isinstance(one, Placeholder):
                self._say(task, is_long)
        if is_long:
            return []
        totals = [value]
        for task, one in zip(below, heard, strict=True):
            totals.append(combine(totals[-1], self._hear(task) if isinstance(one, Placeholder) else one))
        if self._rank:
            self._say(above, totals[-1])
        return totals

    def _way_down(self) -> tuple[int | None, list[tuple[int, range]]]:
        """Return the task above this one, seen from the root, and those below it, each with the tasks that it serves.

        The tree divides the tasks as that of reductions does. So a value reaches a block of neighbors once.
        """
        above, below, holder = None, [], self._root
        start, end = 0, self._size
        while end - start > 1:
            middle = middle_of(start, end)
            far = range(middle, end) if holder < middle else range(start, middle)
            if holder == self._rank:
                below.append((far.start, far))
            elif self._rank in far:
                above, holder = holder, far.start
            start, end = (start, middle) if self._rank < middle else (middle, end)
        return above, below

    def down(self, value: Any) -> Any:
        """Return the value of the root on all tasks."""
        above, below = self._way_down()
        if above is not None:
            value = self._hear(above)
        for task, _ in below:
            self._say(task, value)
        return value

    def gather(self, value: Any) -> list[Any] | None:
        """Return the values of all tasks on the root."""
        short = self._if_short(value)
        found = self.reduce([short], operator.add) if self._size > thresholds.FEW_TASKS else [short] * self._size
        if self._rank == self._root:
            return self._completed(found, value)
        if isinstance(short, Placeholder):
            self._say(self._root, value)
        return None

    def scatter(self, parts: Sequence[Any]) -> Any:
        """Return the part for this task. Only the root gives the parts."""
        short = dict(enumerate(map(self._if_short, parts)))
        if self._size > thresholds.FEW_TASKS:
            above, below = self._way_down()
            if above is not None:
                short = self._hear(above)
            for task, served in below:
                self._say(task, {one: short[one] for one in served})
        if self._rank == self._root:
            self._send_long(parts)
            return parts[self._rank]
        found = short.get(self._rank, _LONG)
        return self._hear(self._root) if isinstance(found, Placeholder) else found

    def alltoall(self, parts: Sequence[Any]) -> list[Any]:
        """Send each task its part. Return the parts that the tasks send to this one.

        Short parts move by one bit of their distance in each round (Bruck et al. 1997).
        """
        rank, size = self._rank, self._size
        by_distance = [self._if_short(parts[(rank + distance) % size]) for distance in range(size)]
        step = 1
        while size > thresholds.FEW_TASKS and step < size:
            moving = [distance for distance in range(size) if distance & step]
            self._say((rank + step) % size, [by_distance[distance] for distance in moving])
            for distance, part in zip(moving, self._hear((rank - step) % size), strict=True):
                by_distance[distance] = part
            step *= 2
        self._send_long(parts)
        return self._completed([by_distance[(rank - source) % size] for source in range(size)], parts[rank])

    def _if_short(self, value: Any) -> Any:
        """Return a value if it travels over other tasks, or else a placeholder."""
        return value if self._size > thresholds.FEW_TASKS and is_short(value) else _LONG

    def _send_long(self, parts: Sequence[Any]) -> None:
        """Send the parts that do not travel over other tasks. Each task begins with another receiver."""
        for task in (*range(self._rank + 1, self._size), *range(self._rank)):
            if self._if_short(parts[task]) is _LONG:
                self._say(task, parts[task])

    def _completed(self, found: list[Any], own: Any) -> list[Any]:
        """Return a value of each task: receive those for which placeholders have come."""
        found[self._rank] = own
        return [self._hear(task) if isinstance(one, Placeholder) else one for task, one in enumerate(found)]

    def scan(self, value: Any, combine: Combine, form: object = None) -> Any:
        """Return the combination of the values of the tasks up to this one. `form` is as in `reduce`.

        Totals go up the tree. Then each task gets the total of all before it (Blelloch 1990). Some are used twice, so
        `combine` must not change its arguments.
        """
        totals = self._up(value, combine, form)
        if not totals:
            return _LONG
        above, below = self._way_up()
        if self._rank:
            before = self._hear(above)
            totals = [combine(before, total) for total in totals[: len(below) or 1]]
        for at in reversed(range(len(below))):  # the last one has most tasks below it
            self._say(below[at], totals[at])
        return totals[0]

    def shift(self, value: Any) -> Any:
        """Return the value of the previous task, or None on the first."""
        if self._rank + 1 < self._size:
            self._say(self._rank + 1, value)
        return self._hear(self._rank - 1) if self._rank else None


_LONG = Placeholder()


KINDS = (
    "barrier", "bcast", "reduce", "allreduce", "gather", "allgather", "scatter", "alltoall", "scan", "exscan",
    "Bcast", "Reduce", "Allreduce", "Scan", "Exscan", "Gather", "Allgather", "Scatter", "Alltoall",
    "Allreduce of a long buffer", "halo", "Split",
)  # fmt: skip
OPERATIONS = (
    "SUM", "PROD", "MAX", "MIN", "LAND", "LOR", "LXOR", "BAND", "BOR", "BXOR", "MAXLOC", "MINLOC", "REPLACE", "NO_OP",
)  # fmt: skip


def describe(what: str, root: int = 0, operation: str = "SUM") -> int:
    """Return the description of a call as a tag of 21 bits. High bits of a large root are left out."""
    kind = OPERATIONS.index(operation) if operation in OPERATIONS else len(OPERATIONS)
    return KINDS.index(what) << 16 | kind << 12 | root % 4096


def describe_tag(tag: int) -> str:
    """Return the call that a tag describes, in words."""
    operation, root = tag >> 12 & 15, tag % 4096
    name = OPERATIONS[operation] if operation < len(OPERATIONS) else "a user-defined operation"
    details = [f"root={root}"] * bool(root) + [f"op={name}"] * (name != "SUM")
    return f"{KINDS[tag >> 16 & 31]}({', '.join(details)}) as its collective number {tag >> 21}"
