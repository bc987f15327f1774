"""The algorithms of the collectives of `comm`: which messages they send, and in which order they combine values.

A failure moves tasks to other processes. That must neither change a result, nor confuse a collective that some tasks
have finished and others have not. Three rules ensure this:

- Rule 1: values are combined along a binary tree over the tasks: first neighbors, then adjacent pairs, then adjacent
  groups of four, and so on. This order depends only on the number of tasks, so the result has the same bits on any
  number of processes.
- Rule 2: in some collectives, such as a broadcast, one task may return before another has made the call. A failure may
  move tasks in between, and both sides must still agree on the messages. So the messages of these collectives must not
  depend on where the tasks run. `Collective` implements them.
- Rule 3: no task returns from an all-reduce before all tasks have called it, so its messages may depend on where the
  tasks run. Values are combined first within each process, and then within each host. `RankTree` describes this route,
  and `taskgraph._native.messaging.comm` follows it.

Tasks are identified by their rank in the communicator. A `Placeholder` is sent in place of a large value, and announces
that the value comes separately. The *form* of an array is its shape and dtype. Long arrays are sent in chunks by
`taskgraph.loops.run.comm.pieces`.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from typing import Any, Protocol

from taskgraph import thresholds
from taskgraph._native.memory.compact import is_short
from taskgraph._native.messaging.comm import Placeholder
from taskgraph.core.protocol.reduction_tree import Node, joins, middle_of
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Rank, TaskId
from taskgraph.loops.run.comm.operations import Combine


class RankTree(NamedTuple):
    """A communicator's reduction tree, as seen by one task. Each process is represented by its first task.

    Attributes
    ----------
    first_task
        The lowest rank among the tasks in this process. That task communicates with other processes on behalf of the
        rest.
    others
        The other tasks in this process. Empty unless this task is `first_task`.
    root
        The root node of the tree. None unless this task is `first_task`.
    first_tasks, hosts
        For each task, the first task in its process, and the number of its host.
    processes
        The number of processes that run tasks of the communicator.
    """

    first_task: int
    others: list[int]
    root: Node
    first_tasks: list[int]
    hosts: list[int]
    processes: int


def tree(ranks: Sequence[Rank], hosts: Sequence[int], group: Sequence[TaskId], own: int) -> RankTree:
    """Return the reduction tree as seen by the task `own`.

    Parameters
    ----------
    ranks, hosts
        For each task of the job, the MPI rank of its process, and the number of its host.
    group
        The task ids of the communicator's members.
    own
        This task's index in `group`.
    """
    firsts: dict[Rank, int] = {}
    first_tasks = [firsts.setdefault(ranks[task], at) for at, task in enumerate(group)]
    hosts = [hosts[task] for task in group]
    others = [at for at, first_task in enumerate(first_tasks) if first_task == own != at]
    root = joins(first_tasks, hosts, own) if first_tasks[own] == own else None
    return RankTree(first_tasks[own], others, root, first_tasks, hosts, len(firsts))


class Members(Protocol):
    """What a collective needs from its communicator."""

    @property
    def rank(self) -> int:
        """The rank of this task in the communicator."""

    @property
    def size(self) -> int:
        """The number of tasks."""

    def _say(self, tag: int, to: int, value: object) -> None:
        """Send `value` to the task with the rank `to`, as part of the collective call that `tag` identifies."""

    def _hear(self, tag: int, source: int) -> Any:
        """Receive the next value from `source`. Raise `UsageError` if it belongs to a call with another tag."""


class Collective:
    """One task's part in one collective call. Its messages do not depend on where the tasks run (rule 2).

    Parameters
    ----------
    members
        The communicator.
    tag
        Identifies the call (see `describe`). It must be the same on all tasks.
    root
        The rank of the call's root.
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
        """Combine the values of all tasks in rank order. Return the result on the root, and None on the other tasks.

        `form` is the shape and dtype of `value` if it is a long array that can be combined in chunks, and otherwise
        None. If all tasks pass the same shape and dtype, nothing is combined here: every task gets a `Placeholder`, and
        the caller must do the reduction in chunks.
        """
        totals = self._reduce_up(value, combine, form)
        if not totals:
            return _LONG
        if self._rank == 0 and self._root:
            self._say(self._root, totals[-1])
        if self._rank != self._root:
            return None
        return self._hear(0) if self._root else totals[-1]

    def _reduction_links(self) -> tuple[int, list[int]]:
        """Return this task's parent and children in the reduction tree, which is a binomial tree rooted at task 0."""
        children, step = [], 1
        while self._rank + step < self._size and not self._rank & step:
            children.append(self._rank + step)
            step *= 2
        return self._rank & self._rank - 1, children

    def _reduce_up(self, value: Any, combine: Combine, form: object) -> list[Any]:
        """Combine values up the tree towards task 0. Return this task's running totals.

        The first total is `value`, and each further total also includes the subtree of one more child.

        If all tasks in this task's subtree have long arrays of the same `form`, it first sends only that form to its
        parent. The parent replies whether the same holds for the whole communicator. If so, nothing is combined and the
        result is an empty list. If not, the values are sent as usual.
        """
        parent, children = self._reduction_links()
        received = [self._hear(task) for task in children]
        is_long = form is not None and all(isinstance(one, Placeholder) and one.form == form for one in received)
        if is_long and self._rank:
            self._say(parent, Placeholder(form))
            is_long = self._hear(parent)
        for task, one in zip(children, received, strict=True):
            if isinstance(one, Placeholder):
                self._say(task, is_long)
        if is_long:
            return []
        totals = [value]
        for task, one in zip(children, received, strict=True):
            totals.append(combine(totals[-1], self._hear(task) if isinstance(one, Placeholder) else one))
        if self._rank:
            self._say(parent, totals[-1])
        return totals

    def _broadcast_links(self) -> tuple[int | None, list[tuple[int, range]]]:
        """Return this task's parent and children in the tree that distributes data from the call's root.

        The root's parent is None. Each child comes with the range of the tasks in its subtree. The ranks are split in
        the same way as in the reduction tree, so a value enters each block of neighboring tasks only once.
        """
        parent, children, holder = None, [], self._root
        start, end = 0, self._size
        while end - start > 1:
            middle = middle_of(start, end)
            far = range(middle, end) if holder < middle else range(start, middle)
            if holder == self._rank:
                children.append((far.start, far))
            elif self._rank in far:
                parent, holder = holder, far.start
            start, end = (start, middle) if self._rank < middle else (middle, end)
        return parent, children

    def down(self, value: Any) -> Any:
        """Broadcast the root's `value`, and return it on all tasks."""
        parent, children = self._broadcast_links()
        if parent is not None:
            value = self._hear(parent)
        for task, _ in children:
            self._say(task, value)
        return value

    def gather(self, value: Any) -> list[Any] | None:
        """Return the list of all tasks' values on the root, and None on the other tasks."""
        short = self._short_or_placeholder(value)
        found = self.reduce([short], operator.add) if self._size > thresholds.FEW_TASKS else [short] * self._size
        if self._rank == self._root:
            return self._receive_missing(found, value)
        if isinstance(short, Placeholder):
            self._say(self._root, value)
        return None

    def scatter(self, parts: Sequence[Any]) -> Any:
        """Return this task's item of the root's `parts`. The other tasks pass an empty sequence."""
        short = dict(enumerate(map(self._short_or_placeholder, parts)))
        if self._size > thresholds.FEW_TASKS:
            parent, children = self._broadcast_links()
            if parent is not None:
                short = self._hear(parent)
            for task, served in children:
                self._say(task, {one: short[one] for one in served})
        if self._rank == self._root:
            self._send_long(parts)
            return parts[self._rank]
        found = short.get(self._rank, _LONG)
        return self._hear(self._root) if isinstance(found, Placeholder) else found

    def alltoall(self, parts: Sequence[Any]) -> list[Any]:
        """Send ``parts[i]`` to task i. Return the parts that this task receives, in rank order.

        With many tasks, short parts are forwarded in about log2(size) rounds (Bruck et al. 1997). A part's distance is
        the number of ranks from its sender to its receiver. In round k, each part whose distance has bit k set moves
        2**k ranks ahead. All other parts are sent directly.
        """
        rank, size = self._rank, self._size
        by_distance = [self._short_or_placeholder(parts[(rank + distance) % size]) for distance in range(size)]
        step = 1
        while size > thresholds.FEW_TASKS and step < size:
            moving = [distance for distance in range(size) if distance & step]
            self._say((rank + step) % size, [by_distance[distance] for distance in moving])
            for distance, part in zip(moving, self._hear((rank - step) % size), strict=True):
                by_distance[distance] = part
            step *= 2
        self._send_long(parts)
        return self._receive_missing([by_distance[(rank - source) % size] for source in range(size)], parts[rank])

    def _short_or_placeholder(self, value: Any) -> Any:
        """Return `value` if other tasks should forward it, or a placeholder if it should be sent directly.

        Forwarding bundles values into fewer messages, which pays off only for short values and many tasks.
        """
        return value if self._size > thresholds.FEW_TASKS and is_short(value) else _LONG

    def _send_long(self, parts: Sequence[Any]) -> None:
        """Send each part that is not forwarded directly to its receiver.

        Each task starts with the next higher rank, so that the tasks do not all send to the same receiver at once.
        """
        for task in (*range(self._rank + 1, self._size), *range(self._rank)):
            if self._short_or_placeholder(parts[task]) is _LONG:
                self._say(task, parts[task])

    def _receive_missing(self, found: list[Any], own: Any) -> list[Any]:
        """Return `found`, which has an entry per task, with each placeholder replaced by the value from that task.

        This task's entry is `own`. The other missing values are received here.
        """
        found[self._rank] = own
        return [self._hear(task) if isinstance(one, Placeholder) else one for task, one in enumerate(found)]

    def scan(self, value: Any, combine: Combine, form: object = None) -> Any:
        """Combine the values of the tasks from rank 0 up to and including this task. `form` is as in `reduce`.

        First, totals go up the tree. Then each task receives from its parent the total of all lower ranks (Blelloch
        1990). Some totals are used twice, so `combine` must not modify its arguments.
        """
        totals = self._reduce_up(value, combine, form)
        if not totals:
            return _LONG
        parent, children = self._reduction_links()
        if self._rank:
            before = self._hear(parent)
            totals = [combine(before, total) for total in totals[: len(children) or 1]]
        for at in reversed(range(len(children))):  # start with the last child, whose subtree is usually the largest
            self._say(children[at], totals[at])
        return totals[0]

    def shift(self, value: Any) -> Any:
        """Send `value` to the next task. Return the value from the previous task, or None on task 0."""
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
    """Encode a collective call as a tag of 21 bits, which lets tasks detect that they have made different calls.

    The tag has 5 bits for the collective `what`, 4 for the operation, and the low 12 bits of `root`. The communicator
    later puts the call's sequence number above these bits.
    """
    kind = OPERATIONS.index(operation) if operation in OPERATIONS else len(OPERATIONS)
    return KINDS.index(what) << 16 | kind << 12 | root % 4096


def describe_tag(tag: int) -> str:
    """Decode the tag of a collective call into words, for error messages."""
    operation, root = tag >> 12 & 15, tag % 4096
    name = OPERATIONS[operation] if operation < len(OPERATIONS) else "a user-defined operation"
    details = ([f"root={root}"] if root else []) + ([f"op={name}"] if name != "SUM" else [])
    return f"{KINDS[tag >> 16 & 31]}({', '.join(details)}) as its collective number {tag >> 21}"
