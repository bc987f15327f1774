"""Collectives of long arrays. They travel in pieces, so that no process sends or receives much more than two arrays.

The messages depend on where the tasks run. So no task may return before all have begun the call (rule 3 of
`taskgraph.run_loop.comm.collectives`): a broadcast, and a reduction to a root, follow a barrier. Only the messages of a
scan depend on the tasks alone.
"""

from __future__ import annotations

import operator
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from taskgraph.protocol.reduction_tree import by_host, middle_of
from taskgraph.run_loop.comm.buffers import check_buffers
from taskgraph.run_loop.comm.collectives import Members, RankTree
from taskgraph.run_loop.comm.operations import Combine

VERY_LONG = 1 << 20
"""From this number of bytes on, pieces are worth a barrier."""
PIECE_BYTES = 1 << 18
"""The size of the pieces of a broadcast, and of the largest ones of a scan."""
LEAST_PIECE_BYTES = 1 << 12
"""A scan needs a piece for each task to keep all busy. With smaller ones it takes the way of short values."""


def is_very_long(value: Any) -> bool:
    """Return whether a value is a plain contiguous array of at least `VERY_LONG` bytes."""
    is_array = type(value) is np.ndarray
    return is_array and value.nbytes >= VERY_LONG and value.flags.c_contiguous and not value.dtype.hasobject


def form_of(value: Any, combine: Combine, least_bytes: int = VERY_LONG) -> object:
    """Return shape and dtype of a long array that can be combined piece by piece, or else None."""
    if type(value) is not np.ndarray or value.nbytes < least_bytes or value.dtype.kind not in "biufc":
        return None
    is_elementwise = combine.signature is None if isinstance(combine, np.ufunc) else combine in _OPERATORS
    return (value.shape, value.dtype) if is_elementwise else None


_OPERATORS = operator.add, operator.mul, operator.and_, operator.or_, operator.xor


def scan(members: Members, tag: int, value: NDArray[Any], combine: Combine, *, is_exclusive: bool) -> Any:
    """Return the combination of the flat arrays of the tasks up to this one, or of those before it.

    Each piece passes through all tasks in their order. So a task receives one array, and sends one.
    """
    rank, found = members.rank, list[Any]()
    for piece in np.array_split(value, max(members.size, value.nbytes // PIECE_BYTES)):
        before = members._hear(tag, rank - 1) if rank else None
        upto = combine(before, piece) if rank else piece
        if rank + 1 < members.size:
            members._say(tag, rank + 1, upto)
        found.append(before if is_exclusive else upto)
    return None if is_exclusive and not rank else np.concatenate(found)


def broadcast(members: Members, tag: int, memory: NDArray[np.uint8], root: int, tree: RankTree) -> None:
    """Fill the memory of all tasks with that of the root. Each task passes a piece on as soon as it has it."""
    source, to = _pipeline(tree, root, members.rank)
    for start in range(0, memory.size, PIECE_BYTES):
        piece = memory[start : start + PIECE_BYTES]
        if source is not None:
            piece[:] = members._hear(tag, source)
        for task in to:
            members._say(tag, task, piece)


def _pipeline(tree: RankTree, root: int, own: int) -> tuple[int | None, list[int]]:
    """Return from whom a task gets the pieces of a broadcast, and to whom it passes them on.

    There is a binary tree over the hosts, and one over the processes of each host. The root speaks for its process.
    """
    speakers = [root if first_task == tree.first_tasks[root] else first_task for first_task in tree.first_tasks]
    if speakers[own] != own:
        return speakers[own], []
    groups = by_host([root, *speakers], tree.hosts)
    source, to = None, []
    for group in [near[0] for near in groups.values()], groups[tree.hosts[own]]:
        if own in group:
            at = group.index(own)
            source = group[(at - 1) // 2] if at else source
            to += group[2 * at + 1 : 2 * at + 3]
    return source, to + [task for task, speaker in enumerate(speakers) if speaker == own != task]


class Round(NamedTuple):
    """A round of a reduction in pieces, as one process sees it.

    Attributes
    ----------
    parts
        By task: what has combined the values of this task before the round, a process or a host.
    wholes
        By task: what has combined them after the round, a host or the job.
    processes
        The processes that take part in the round, by the part that they bring. Each is named by its first task.
    owners
        So many of them, the first ones, combine a piece each.
    """

    parts: Sequence[int]
    wholes: Sequence[int]
    processes: Mapping[int, int]
    owners: int


def rounds(first_tasks: Sequence[int], hosts: Sequence[int], own: int) -> list[Round]:
    """Return the rounds in which a process takes part.

    If each host has several processes, the first round is within each host, and the second between the hosts. So a host
    sends and receives about two arrays, however many processes it has.

    Parameters
    ----------
    first_tasks
        For each task the first task of its process.
    hosts
        For each task the number of its host.
    own
        The first task of the process.
    """
    everything = [0] * len(first_tasks)
    of_host = by_host(first_tasks, hosts)
    owners = min(map(len, of_host.values()))
    if owners == 1 or len(of_host) == 1:
        processes = {first_task: first_task for first_task in first_tasks}
        return [Round(first_tasks, everything, processes, len(processes))]
    near = of_host[hosts[own]]
    within = Round(first_tasks, hosts, {process: process for process in near}, owners)
    at = near.index(own)
    if at >= owners:
        return [within]
    return [within, Round(hosts, everything, {host: of_host[host][at] for host in of_host}, len(of_host))]


def allreduce(
    members: Members, tag: int, value: NDArray[Any], combine: Combine, tree: RankTree, out: NDArray[Any]
) -> None:
    """Combine flat arrays of all tasks, element by element, into `out` of each task. `out` may be `value` itself.

    Each process combines one piece, and sends it to the others.
    """
    exchanges, parts = _reduce_scatter(members, tag, value, combine, tree)
    if not exchanges:
        out[:] = members._hear(tag, tree.first_task)
    if parts:
        out[exchanges[-1].own_piece] = parts[0]
    for exchange in reversed(exchanges):
        exchange.gather(out)
    for task in tree.others:
        members._say(tag, task, out)


def reduce(members: Members, tag: int, value: NDArray[Any], combine: Combine, tree: RankTree, root: int) -> Any:
    """Combine flat arrays of all tasks, element by element. Return the result on the root, and None on the others."""
    _, parts = _reduce_scatter(members, tag, value, combine, tree)
    if members.rank != root:
        if parts:
            members._say(tag, root, parts[0])
        return None
    return np.concatenate([parts[0] if owner == root else members._hear(tag, owner) for owner in _owners(tree)])


def _owners(tree: RankTree) -> list[int]:
    """Return the processes that have the pieces of the result after the last round, in the order of the pieces."""
    first, *later = rounds(tree.first_tasks, tree.hosts, 0)
    if not later:
        return list(first.processes)
    of_host = by_host(tree.first_tasks, tree.hosts)
    return [near[at] for at in range(first.owners) for near in of_host.values()]


def _reduce_scatter(
    members: Members, tag: int, value: NDArray[Any], combine: Combine, tree: RankTree
) -> tuple[list[_Exchange], list[Any]]:
    """Combine the arrays in the order of the tree. Return the exchanges of this task, and its piece if it has one."""
    own = tree.first_task
    if own != members.rank:
        members._say(tag, own, value)
        return [], []
    values = {own: value} | {task: members._hear(tag, task) for task in tree.others}
    for other in values.values():
        check_buffers(value, other)
    parts = _combined(range(members.size), tree.first_tasks, own, values.__getitem__, combine)
    exchanges: list[_Exchange] = []
    for one in rounds(tree.first_tasks, tree.hosts, own):
        items = exchanges[-1].own_piece if exchanges else slice(0, value.size)
        exchanges.append(_Exchange(members, tag, one, own, items))
        parts = exchanges[-1].scatter(parts, combine)
    return exchanges, parts


class _Exchange:
    """The messages of one process in a `Round`, for some items of the arrays."""

    def __init__(self, members: Members, tag: int, one: Round, own: int, items: slice) -> None:
        size = items.stop - items.start
        self._members = members
        self._tag = tag
        self._round = one
        self._own = own
        processes = list(one.processes.values())
        self._pieces = {
            process: slice(size * at // one.owners, size * (at + 1) // one.owners)
            for at, process in enumerate(processes[: one.owners])
        }
        at = processes.index(own)
        self._others = processes[at + 1 :] + processes[:at]  # all begin with another one
        self._items = items

    @property
    def own_piece(self) -> slice:
        """The items of the whole arrays that this process combines."""
        piece = self._pieces[self._own]
        return slice(self._items.start + piece.start, self._items.start + piece.stop)

    def scatter(self, parts: list[Any], combine: Combine) -> list[Any]:
        """Send each owner its piece of the parts. Return the combined parts of the own piece, if there is one."""
        for other in self._others:
            if other in self._pieces:
                for part in parts:
                    self._members._say(self._tag, other, part[self._pieces[other]])
        if self._own not in self._pieces:
            return []
        mine = iter([part[self._pieces[self._own]] for part in parts])

        def take(part: int) -> Any:
            process = self._round.processes[part]
            return next(mine) if process == self._own else self._members._hear(self._tag, process)

        wholes = self._round.wholes
        return _combined(self._round.parts, wholes, wholes[self._own], take, combine)

    def gather(self, out: NDArray[Any]) -> None:
        """Send the own piece of the result to the others, and receive theirs."""
        found = out[self._items]
        if self._own in self._pieces:
            for other in self._others:
                self._members._say(self._tag, other, found[self._pieces[self._own]])
        for other in self._others:
            if other in self._pieces:
                found[self._pieces[other]] = self._members._hear(self._tag, other)


def _combined(
    parts: Sequence[int], wholes: Sequence[int], whole: int, take: Callable[[int], Any], combine: Combine
) -> list[Any]:
    """Return the values of the largest subtrees that lie within a whole.

    Parameters
    ----------
    parts, wholes
        As in `Round`.
    whole
        One of the wholes.
    take
        Returns the values of the largest subtrees that lie within a part, one after the other.
    """

    def within(start: int, end: int) -> list[Any]:
        if all(part == parts[start] for part in parts[start:end]):
            return [take(parts[start])] if wholes[start] == whole else []
        middle = middle_of(start, end)
        found = within(start, middle) + within(middle, end)
        return [combine(*found)] if all(one == whole for one in wholes[start:end]) else found

    return within(0, len(parts))
