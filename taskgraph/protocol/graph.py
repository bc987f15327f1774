"""The graph that all tasks compose together, and the check that it is valid.

The composition of one task is a `TaskGraph`, a plain value. `check` compares those of all tasks: every in channel needs
its out channel and the reverse, and processors must not wait for each other in a cycle.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import NamedTuple, TypeAlias

from taskgraph.errors import GraphError
from taskgraph.ids import ChannelId, Epoch, Tag, TaskId


class Ends(NamedTuple):
    """The channels of one processor."""

    ins: tuple[ChannelId, ...]
    outs: tuple[ChannelId, ...]


TaskGraph: TypeAlias = tuple[Ends, ...]
"""The processors that one task composed in one epoch, in order."""

Place: TypeAlias = tuple[TaskId, int]
"""A processor: its task, and its index in the order of composition."""


_SHOWN = 10
"""Most tags, or steps of a cycle, that an error message lists."""


def check(graphs: Mapping[TaskId, TaskGraph], epoch: Epoch) -> None:
    """Check that the compositions of all tasks form a valid graph.

    Parameters
    ----------
    graphs
        The composition of each task. A task that composed nothing may be missing.
    epoch
        The current epoch, for the error.

    Raises
    ------
    GraphError
        Only one end of a channel was composed, or there is a cycle. The message names the tasks and channels.
    """
    receivers = _places(graphs, "ins")
    senders = _places(graphs, "outs")
    for channel in receivers:
        if channel not in senders:
            raise _unmatched(channel, "in", epoch, senders)
    for channel in senders:
        if channel not in receivers:
            raise _unmatched(channel, "out", epoch, receivers)
    _check_order(graphs, senders, receivers, epoch)


def _places(graphs: Mapping[TaskId, TaskGraph], side: str) -> dict[ChannelId, Place]:
    return {
        channel: (task, index)
        for task, graph in sorted(graphs.items())
        for index, ends in enumerate(graph)
        for channel in getattr(ends, side)
    }


def _unmatched(channel: ChannelId, side: str, epoch: Epoch, declared: Iterable[ChannelId]) -> GraphError:
    """Return the error for a channel with one end only, "in" or "out". It lists what the other task composed."""
    if side == "in":
        here, there, other, way = channel.destination, channel.source, "out", "to"
    else:
        here, there, other, way = channel.source, channel.destination, "in", "from"
    tags: list[Tag] = [c.tag for c in declared if (c.source, c.destination) == channel[:2]]
    more = f" and {len(tags) - _SHOWN} more" if len(tags) > _SHOWN else ""
    composed = f"only {', '.join(map(repr, tags[:_SHOWN]))}{more}" if tags else "none"
    return GraphError(
        f"task {here} composed the {side} channel {channel}, but task {there} composed no {other} channel of that tag "
        f"{way} task {here}: it has {composed}",
        task=here,
        epoch=epoch,
        channel=channel,
    )


def _check_order(
    graphs: Mapping[TaskId, TaskGraph],
    senders: Mapping[ChannelId, Place],
    receivers: Mapping[ChannelId, Place],
    epoch: Epoch,
) -> None:
    """Check that an order exists in which each processor runs after its inputs and after the one composed before it."""
    before: dict[Place, set[Place]] = {}
    for task, graph in graphs.items():
        for index in range(len(graph)):
            before[task, index] = {(task, index - 1)} if index else set()
    for channel, sender in senders.items():
        before[receivers[channel]].add(sender)
    try:
        TopologicalSorter(before).prepare()
    except CycleError as error:
        cycle: list[Place] = error.args[1]
        raise _cycle(cycle, senders, receivers, epoch) from None


def _cycle(
    cycle: list[Place], senders: Mapping[ChannelId, Place], receivers: Mapping[ChannelId, Place], epoch: Epoch
) -> GraphError:
    carried = {(sender, receivers[channel]): channel for channel, sender in senders.items()}
    steps = []
    first: ChannelId | None = None
    for here, after in pairwise(cycle):
        channel = carried.get((here, after))
        first = first or channel
        by = f"channel {channel}" if channel is not None else "the order composed"
        steps.append(
            f"processor {here[1]} of task {here[0]} comes before processor {after[1]} of task {after[0]} by {by}"
        )
    more = "; and so on" if len(steps) > _SHOWN else ""
    return GraphError(
        f"the processors wait for each other in a cycle: {'; '.join(steps[:_SHOWN])}{more}",
        task=cycle[0][0],
        epoch=epoch,
        channel=first,
    )
