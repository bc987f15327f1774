"""Collective channels as tasks see them, and the checks of their arguments. `_native.collective` runs them."""

from __future__ import annotations

import operator
import sys
from collections.abc import Callable, Sequence
from typing import Any, Literal, Protocol, TypeAlias

import numpy as np

from taskgraph.errors import UsageError
from taskgraph.ids import CollectiveId, TaskId

Combine: TypeAlias = Callable[[Any, Any], Any]
Operation: TypeAlias = Literal["sum", "max", "min"] | Combine

_SAME_AS = {
    "sum": (sum, operator.add, np.add, np.sum),
    "max": (max, np.maximum, np.max),
    "min": (min, np.minimum, np.min),
}


class CollectiveChannel(Protocol):
    """A collective of one task. Compose it among the `outs` of one processor, and among the `ins` of a later one."""

    @property
    def id(self) -> CollectiveId:
        """The collective: its kind, tag, group, root and operation."""

    @property
    def inbound(self) -> Any:
        """The end that a processor has among its `ins`; None if this task does not get the result."""

    @property
    def outbound(self) -> Any:
        """The end that a processor has among its `outs`; None if this task gives no value."""

    function: Combine | None
    """The operation, if it is the user's, or Python's `max` or `min`."""


def checked_operation(call: str, op: object) -> tuple[str, Combine | None]:
    """Return the name of an operation, which is the same in all processes, and its function if it has to be known.

    That is the user's function, or Python's `max` or `min`, which differ from ``"max"`` and ``"min"`` for tuples.
    """
    if isinstance(op, str) and op.lower() in _SAME_AS:
        return op.lower(), None
    mpi = sys.modules.get("mpi4py.MPI")
    for name, functions in _SAME_AS.items():
        if any(op is function for function in functions) or (mpi is not None and op is getattr(mpi, name.upper())):
            return name, op if op is max or op is min else None
    if not callable(op):
        mean = ": for a mean, divide the sum by the number of tasks" if op in ("mean", "avg", "average") else ""
        raise UsageError(f"{call}: op={op!r} is not 'sum', 'max', 'min' or a function of two values{mean}")
    return f"{getattr(op, '__name__', type(op).__name__)}()", op


def checked_group(call: str, tasks: Sequence[TaskId]) -> Sequence[TaskId]:
    """Return the ids of a group in ascending order: as a range if they have no gap, so that a group has one form."""
    group = sorted(set(tasks))
    if not group:
        raise UsageError(f"{call}: among= is empty: give the ids of the tasks that take part, or leave it out")
    if len(group) < len(tasks):
        twice = next(task for task in group if tasks.count(task) > 1)
        raise UsageError(f"{call}: among= has task {twice} twice: each task takes part once")
    return range(group[0], group[-1] + 1) if group[-1] - group[0] + 1 == len(group) else tuple(group)


def end_of(channel: Any, side: Literal["ins", "outs"], task: TaskId) -> Any:
    """Return the end of a collective that belongs among `ins` or `outs`, and any other channel as it is."""
    if not hasattr(channel, "inbound") or not isinstance(collective := getattr(channel, "id", None), CollectiveId):
        return channel
    end = channel.inbound if side == "ins" else channel.outbound
    if end is not None:
        return end
    what = "gets the result" if side == "ins" else "gives a value"
    members = collective.receivers if side == "ins" else collective.sources
    if len(members) == 1:
        way_out = f"only task {members[0]} {what}: compose that processor only in this task"
    else:
        way_out = f"only a task of its group {what}: add the task to among=, or do not compose that processor in it"
    raise UsageError(f"task {task} composed {collective} among its {side}, but {way_out}")
