"""Replicated state: one object for each process, which its tasks read, and which one update for each process changes.

An update is two processors of each task of the group, with a collective between them. That collective carries no data.
It completes when the tasks have run their earlier processors, and the first task that gets past it calls the function.
Its name describes the update, so the usual check of the graph finds a task that has composed another one.

Only the tasks of one process have to meet. But a cycle through the update would then block on some placements and not
on others. So all tasks of the group meet, unless none of them waits for anything up to there: then there is no cycle.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from functools import lru_cache, partial
from typing import Any, Protocol

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.ids import ChannelId, CollectiveId, Epoch, ReplicatedId, delay_of


class UpdateCall(NamedTuple):
    """The arguments of `Context.update`. `number` counts the updates of the group within the epoch."""

    function: Callable[..., object]
    epoch: Epoch
    number: int
    copy: bool
    rng: bool


class Updatable(Protocol):
    """A replicated object, as a context sees it. `taskgraph._native.tasks.updates` uses more of it."""

    id: ReplicatedId


def check_inputs(name: str, inputs: Iterable[object]) -> None:
    """Raise UsageError unless each of some channels gives the same value to all tasks."""
    for channel in inputs:
        collective = getattr(channel, "id", channel)
        pattern = collective.pattern if isinstance(collective, CollectiveId) else None
        if pattern is None or pattern.gets != "group" or pattern.divides or pattern.runs_as != "tree":
            raise UsageError(
                f"the update of {name!r} was given {collective}, whose value may differ between tasks: pass only the "
                "results of allreduce, allgather or broadcast"
            )


def check_function(name: str, function: Any) -> None:
    """Raise UsageError if the function of an update refers to a task. Which task calls it depends on the placement."""
    if not callable(function):
        raise UsageError(f"the update of {name!r} was given {function!r:.60}: write ctx.update(function, name, ins)")
    bound = []
    while isinstance(function, partial):
        bound += [*function.args, *function.keywords.values()]
        function = function.func
    for cell in getattr(function, "__closure__", None) or ():
        with suppress(ValueError):  # the variable is not assigned yet
            bound.append(cell.cell_contents)
    for value in (*bound, getattr(function, "__self__", None)):
        if getattr(type(value), "_belongs_to_one_task", False):
            raise UsageError(
                f"the update of {name!r} refers to a task or its context, but runs once for all tasks of a process: "
                "use a plain function or a static method, and pass constants with functools.partial"
            )


@lru_cache(256)
def meeting_for(
    replicated: ReplicatedId,
    function: str,
    ins: tuple[CollectiveId, ...],
    earlier: tuple[ChannelId | CollectiveId, ...],
) -> tuple[int, bool, str]:
    """Return the number of an update, whether it may block, and its tag, given the task's earlier in channels."""
    number = sum(is_update_of(replicated.group, channel) for channel in earlier)
    is_joint = may_block(replicated.group, earlier + ins)
    return number, is_joint, f"{number} of {replicated} by {function}({', '.join(map(str, ins))})"


def is_update_of(group: Sequence[int], channel: ChannelId | CollectiveId) -> bool:
    """Return True if a channel is the meeting for an update of some object of a group."""
    return isinstance(channel, CollectiveId) and channel.pattern.is_update and channel.group == group


def may_block(group: Sequence[int], channels: Iterable[ChannelId | CollectiveId]) -> bool:
    """Return True if a task with these in channels may wait for anything but earlier updates of its group."""
    return any(not delay_of(channel) and not is_update_of(group, channel) for channel in channels)
