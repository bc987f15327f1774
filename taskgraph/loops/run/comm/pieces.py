"""Collectives for long arrays, which are split into chunks (*pieces*) so that all processes share the traffic.

`taskgraph.core.protocol.piece_plan` decides which process sends which chunk. One task in each process, its *speaker*,
communicates with the other processes on behalf of all tasks there, and the plan identifies a process by its speaker's
rank.

These messages depend on where the tasks run, so no task may return before all tasks have begun the call (rule 3 of
`taskgraph.loops.run.comm.collectives`). An all-reduce guarantees that by itself, but the caller must run a barrier
before `broadcast` and `reduce`. `scan` needs no barrier, because its messages do not depend on where the tasks run.
"""

from __future__ import annotations

import operator
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, TypeVar, cast

import numpy as np
from numpy.typing import NDArray

from taskgraph import thresholds, trace
from taskgraph.core.protocol.piece_plan import PiecePlan
from taskgraph.core.protocol.reduction_tree import middle_of
from taskgraph.core.tasks.pieces import Send, Waiting, copy_pieces, reduce_scatter
from taskgraph.loops.run.comm.buffers import check_buffers
from taskgraph.loops.run.comm.collectives import Members, RankTree
from taskgraph.loops.run.comm.operations import Combine

_Result = TypeVar("_Result")


def is_very_long(value: Any) -> bool:
    """Return whether a value is a plain contiguous array of at least `thresholds.VERY_LONG_ARRAY_BYTES` bytes."""
    is_long_array = type(value) is np.ndarray and value.nbytes >= thresholds.VERY_LONG_ARRAY_BYTES
    return is_long_array and value.flags.c_contiguous and not value.dtype.hasobject


def form_of(value: Any, combine: Combine, least_bytes: int) -> object:
    """Return ``(shape, dtype)`` if `value` can be reduced in chunks, and otherwise None.

    That requires a numeric array of at least `least_bytes` bytes, and a `combine` that works element by element.
    """
    if type(value) is not np.ndarray or value.nbytes < least_bytes or value.dtype.kind not in "biufc":
        return None
    is_elementwise = combine.signature is None if isinstance(combine, np.ufunc) else combine in _OPERATORS
    return (value.shape, value.dtype) if is_elementwise else None


_OPERATORS = operator.add, operator.mul, operator.and_, operator.or_, operator.xor


def scan(members: Members, tag: int, value: NDArray[Any], combine: Combine, *, is_exclusive: bool) -> Any:
    """Combine the flat arrays of all lower ranks, and also this task's array unless `is_exclusive` is true.

    The chunks pass through the tasks in rank order, as in a pipeline. So each task receives and sends only one array's
    worth of data. An exclusive scan returns None on task 0.
    """
    trace.took("scan of tg.run in pieces")
    rank, found = members.rank, list[Any]()
    for piece in np.array_split(value, max(members.size, value.nbytes // thresholds.SCAN_PIECE_BYTES)):
        before = members._hear(tag, rank - 1) if rank else None
        upto = combine(before, piece) if rank else piece
        if rank + 1 < members.size:
            members._say(tag, rank + 1, upto)
        found.append(before if is_exclusive else upto)
    return None if is_exclusive and not rank else np.concatenate(found)


def broadcast(members: Members, tag: int, memory: NDArray[np.uint8], root: int, tree: RankTree) -> None:
    """Copy the root's `memory` into the `memory` of all other tasks."""
    trace.took("broadcast of tg.run in pieces")
    speakers = _speakers(tree, root)
    own = speakers[members.rank]
    if own != members.rank:
        memory[:] = members._hear(tag, own)
        return
    rounds = _plan(speakers, tuple(tree.hosts), own).spreading(memory.size, {root: [(0, memory.size)]})
    _run_to_completion(members, tag, copy_pieces(rounds, own, memory, _sender(members, tag)))
    for task in _others(speakers, own):
        members._say(tag, task, memory)


def allreduce(
    members: Members, tag: int, value: NDArray[Any], combine: Combine, tree: RankTree, out: NDArray[Any]
) -> None:
    """Combine flat arrays of all tasks, element by element, into `out` of each task. `out` may be `value` itself."""
    trace.took("all-reduce of tg.run in pieces")
    own = tree.first_task
    if own != members.rank:
        members._say(tag, own, value)
        out[:] = members._hear(tag, own)
        return
    plan = _plan(tuple(tree.first_tasks), tuple(tree.hosts), own)
    owned, piece = _reduce_scatter(members, tag, value, combine, plan)
    if piece is not None:
        out[owned] = piece
    _run_to_completion(members, tag, copy_pieces(plan.returning(value.size), own, out, _sender(members, tag)))
    for task in tree.others:
        members._say(tag, task, out)


def reduce(members: Members, tag: int, value: NDArray[Any], combine: Combine, tree: RankTree, root: int) -> Any:
    """Combine flat arrays of all tasks, element by element. Return the result on the root, and None on the others."""
    trace.took("reduction of tg.run in pieces")
    speakers = _speakers(tree, root)
    own = speakers[members.rank]
    if own != members.rank:
        members._say(tag, own, value)
        return None
    plan = _plan(speakers, tuple(tree.hosts), own)
    owned, piece = _reduce_scatter(members, tag, value, combine, plan)
    out = np.empty(value.size, combine(value[:0], value[:0]).dtype)  # a logical operation makes booleans
    if piece is not None:
        out[owned] = piece
    rounds = plan.returning(value.size, {root: [(0, value.size)]})
    _run_to_completion(members, tag, copy_pieces(rounds, own, out, _sender(members, tag)))
    return out if own == root else None


def _speakers(tree: RankTree, root: int) -> tuple[int, ...]:
    """Return the speaker of each task's process: `root` in the root's process, and the first task in all others."""
    return tuple(root if first_task == tree.first_tasks[root] else first_task for first_task in tree.first_tasks)


def _others(speakers: Sequence[int], own: int) -> list[int]:
    """Return the tasks for which `own` is the speaker, except for `own` itself."""
    return [task for task, speaker in enumerate(speakers) if speaker == own != task]


@lru_cache(32)
def _plan(speakers: tuple[int, ...], hosts: tuple[int, ...], own: int) -> PiecePlan:
    return PiecePlan({speaker: hosts[speaker] for speaker in speakers}, speakers, own)


def _reduce_scatter(
    members: Members, tag: int, value: NDArray[Any], combine: Combine, plan: PiecePlan
) -> tuple[slice, NDArray[Any] | None]:
    """Combine the arrays of this process's tasks, then run `taskgraph.core.tasks.pieces.reduce_scatter`.

    Return the slice of the result that this process owns, and the values in that slice (None if it is empty).
    """
    values = {plan.own: value} | {task: members._hear(tag, task) for task in _others(plan.sources, plan.own)}
    for other in values.values():
        check_buffers(value, other)
    parts = {subtree: _combined(values, *subtree, combine) for subtree in plan.subtrees}
    work = reduce_scatter(plan, value.size, parts, lambda left, right, out: combine(left, right), _sender(members, tag))
    return _run_to_completion(members, tag, work)


def _combined(values: dict[int, NDArray[Any]], start: int, end: int, combine: Combine) -> Any:
    """Combine the arrays of the tasks in ``range(start, end)``, in the order of the reduction tree."""
    if end - start == 1:
        return values[start]
    middle = middle_of(start, end)
    return combine(_combined(values, start, middle, combine), _combined(values, middle, end, combine))


def _sender(members: Members, tag: int) -> Send:
    """Return a function that sends a chunk. It ignores the chunk's label, since a task's messages arrive in order."""
    return lambda process, label, piece: members._say(tag, process, piece)


def _run_to_completion(members: Members, tag: int, work: Waiting[_Result]) -> _Result:
    """Run the generator `work` from `taskgraph.core.tasks.pieces`, and return its result.

    Whenever the generator yields a process, receive the next chunk from that process and pass it to the generator.
    """
    try:
        process, _ = next(work)
        while True:
            process, _ = work.send(members._hear(tag, process))
    except StopIteration as stop:
        return cast("_Result", stop.value)
