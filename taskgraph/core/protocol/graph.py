"""Check that the graph which all tasks compose together is valid, and explain what is wrong if it is not.

The processors and channels that one task composed are a `TaskGraph`, which is plain data. `check` compares the
`TaskGraph` of all tasks. Every in channel needs its out channel and vice versa, a collective needs all of its tasks,
and processors must not wait for each other in a cycle.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from graphlib import CycleError, TopologicalSorter
from itertools import pairwise
from typing import TypeAlias

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import GraphError
from taskgraph.ids import ChannelId, CollectiveId, Epoch, TaskId, delay_of, plain_tag


class Ends(NamedTuple):
    """The channel ends of one processor, and the name of its function (empty if unknown).

    The channels in `ins` and `outs` need their other ends in this epoch. Channels with a delay, whose other ends belong
    to a later epoch, are in `later_ins` and `later_outs`. They are not checked, and serve only to be listed in error
    messages.
    """

    ins: tuple[ChannelId | CollectiveId, ...]
    outs: tuple[ChannelId | CollectiveId, ...]
    name: str = ""
    later_ins: tuple[ChannelId | CollectiveId, ...] = ()
    later_outs: tuple[ChannelId | CollectiveId, ...] = ()


TaskGraph: TypeAlias = tuple[Ends, ...]
"""The processors that one task composed in one epoch, in order."""

Place: TypeAlias = tuple[TaskId, int]
"""Identifies a processor by its task, and by its index in the order in which that task composed its processors."""

_Members: TypeAlias = dict[CollectiveId, dict[str, dict[TaskId, int]]]
"""Maps a collective, then a side ("ins" or "outs"), then a task to the index of the processor that has that end."""


_SHOWN = 10
"""The maximum number of tags, or of edges of a cycle, that an error message lists."""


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
            raise _unmatched(channel, "in", epoch, _composed(graphs, channel.source, "outs"))
    for channel in senders:
        if channel not in receivers:
            raise _unmatched(channel, "out", epoch, _composed(graphs, channel.destination, "ins"))
    members = _members(graphs)
    for collective in members:
        _check_members(collective, members, graphs, epoch)
    _check_order(graphs, senders, receivers, members, epoch)


def _places(graphs: Mapping[TaskId, TaskGraph], side: str) -> dict[ChannelId, Place]:
    return {
        channel: (task, index)
        for task, graph in sorted(graphs.items())
        for index, ends in enumerate(graph)
        for channel in getattr(ends, side)
        if isinstance(channel, ChannelId)
    }


def _composed(graphs: Mapping[TaskId, TaskGraph], task: TaskId, side: str) -> list[ChannelId | CollectiveId]:
    """Return all channels that `task` has composed on one `side` ("ins" or "outs"), including those with a delay."""
    groups = (getattr(ends, field) for ends in graphs.get(task, ()) for field in (side, f"later_{side}"))
    return list(dict.fromkeys(channel for group in groups for channel in group))


def _members(graphs: Mapping[TaskId, TaskGraph]) -> _Members:
    members: _Members = {}
    for task, graph in sorted(graphs.items()):
        for index, ends in enumerate(graph):
            for side, channels in ("ins", ends.ins), ("outs", ends.outs):
                for channel in channels:
                    if isinstance(channel, CollectiveId):
                        members.setdefault(channel, {"ins": {}, "outs": {}})[side][task] = index
    return members


def _check_members(
    collective: CollectiveId, members: _Members, graphs: Mapping[TaskId, TaskGraph], epoch: Epoch
) -> None:
    """Check that each task of a collective has composed its ends. The error lists what the task composed instead."""
    ends = members[collective]
    for side, wanted, verb in (("outs", collective.sources, "puts a value"), ("ins", collective.receivers, "gets it")):
        missing = next((task for task in wanted if task not in ends[side]), None)
        if missing is None:
            continue
        others = [other for other in _composed(graphs, missing, side) if isinstance(other, CollectiveId)]
        others = [other for other in others if other != collective]
        if collective.pattern.is_update:
            raise _unmatched_update(collective, min(ends[side]), missing, others, epoch)
        others = [other for other in others if plain_tag(other.tag) == plain_tag(collective.tag)] or others
        has = f"it has {' and '.join(map(str, others[:_SHOWN]))}" if others else "it has no collective there"
        has += "" if others else f". Write ctx.compose(processor, {side}=...)"
        present = min(task for tasks in ends.values() for task in tasks)
        raise GraphError(
            f"task {present} composed {collective}, but task {missing} composed no processor that {verb}, with this "
            f"collective among its {side}{_when(collective, epoch, is_sender=side == 'outs')}: {has}",
            task=missing,
            epoch=epoch,
            channel=collective,
        )


def _unmatched_update(
    update: CollectiveId, present: TaskId, missing: TaskId, others: Iterable[CollectiveId], epoch: Epoch
) -> GraphError:
    own = [other for other in others if other.pattern.is_update]
    rule = "all tasks of a group must compose the same updates, in the same order, on the same collectives"
    if any(other.tag == update.tag for other in own):
        rule = (
            "only some tasks receive values of this epoch before the update. Compose the update before the processors "
            "that receive them"
        )
    has = " and ".join(map(str, own[:_SHOWN])) or "none"
    return GraphError(
        f"task {present} composed {update}, but task {missing} has {has}: {rule}", task=missing, epoch=epoch
    )


def _unmatched(channel: ChannelId, side: str, epoch: Epoch, declared: Iterable[ChannelId | CollectiveId]) -> GraphError:
    """Return the error for a channel of which only one `side`, "in" or "out", was composed.

    `declared` contains the channels that the task at the missing end composed. The message lists their tags.
    """
    if side == "in":
        here, there, other, way = channel.destination, channel.source, "out", "to"
    else:
        here, there, other, way = channel.source, channel.destination, "in", "from"
    tags = [c.tag for c in declared if c[:2] == channel[:2] and c != channel]
    more = f" and {len(tags) - _SHOWN} more" if len(tags) > _SHOWN else ""
    composed = f"only {', '.join(map(repr, tags[:_SHOWN]))}{more}" if tags else "none"
    return GraphError(
        f"task {here} composed the {side} channel {channel}, but task {there} composed no {other} channel of that tag "
        f"{way} task {here}{_when(channel, epoch, is_sender=side == 'in')}: it has {composed}",
        task=here,
        epoch=epoch,
        channel=channel,
    )


def _when(channel: ChannelId | CollectiveId, epoch: Epoch, *, is_sender: bool) -> str:
    """Return the words that name the epoch in which a delayed channel lacks its end, or nothing without a delay."""
    return f" in epoch {epoch - delay_of(channel) if is_sender else epoch}" if delay_of(channel) else ""


def _check_order(
    graphs: Mapping[TaskId, TaskGraph],
    senders: Mapping[ChannelId, Place],
    receivers: Mapping[ChannelId, Place],
    members: _Members,
    epoch: Epoch,
) -> None:
    """Check that the processors have no cycle. Each runs after its senders, and after its task's previous processor."""
    before: dict[Place | CollectiveId, set[Place | CollectiveId]] = {}
    for task, graph in graphs.items():
        for index in range(len(graph)):
            before[task, index] = {(task, index - 1)} if index else set()
    for channel, sender in senders.items():
        if not delay_of(channel):
            before[receivers[channel]].add(sender)
    for collective, ends in members.items():
        before[collective] = set() if delay_of(collective) else set(ends["outs"].items())
        for receiver in ends["ins"].items():
            before[receiver].add(collective)
    try:
        TopologicalSorter(before).prepare()
    except CycleError as error:
        raise _cycle(error.args[1][:-1], graphs, senders, receivers, epoch) from None


def _named(place: Place, graphs: Mapping[TaskId, TaskGraph]) -> str:
    task, index = place
    name = graphs[task][index].name
    return f"processor {index} of task {task} ({name})" if name else f"processor {index} of task {task}"


def _cycle(
    nodes: list[Place | CollectiveId],
    graphs: Mapping[TaskId, TaskGraph],
    senders: Mapping[ChannelId, Place],
    receivers: Mapping[ChannelId, Place],
    epoch: Epoch,
) -> GraphError:
    carried: dict[object, ChannelId | CollectiveId] = {
        (sender, receivers[channel]): channel for channel, sender in senders.items()
    }
    for at, node in enumerate(nodes):
        if isinstance(node, CollectiveId):
            carried[nodes[at - 1], nodes[(at + 1) % len(nodes)]] = node
    cycle = [node for node in nodes if not isinstance(node, CollectiveId)]
    steps = []
    first: ChannelId | CollectiveId | None = None
    for here, after in pairwise([*cycle, cycle[0]]):
        channel = carried.get((here, after))
        first = first or channel
        by = f"channel {channel}" if isinstance(channel, ChannelId) else channel or "the order of composition"
        steps.append(f"{_named(here, graphs)} comes before {_named(after, graphs)} by {by}")
    more = "; and so on" if len(steps) > _SHOWN else ""
    return GraphError(
        f"the processors wait for each other in a cycle: {'; '.join(steps[:_SHOWN])}{more}",
        task=cycle[0][0],
        epoch=epoch,
        channel=first,
    )
