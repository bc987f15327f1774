"""Save the context and the channels that a task keeps as descriptions, from which any process gets its own."""

from __future__ import annotations

from types import BuiltinMethodType, MethodType
from typing import Any

from taskgraph._native.channels.channel import InboundChannel, OutboundChannel
from taskgraph._native.collectives.collective import CollectiveChannel
from taskgraph.core.tasks.channel import delayed_tag
from taskgraph.core.tasks.framework import Framework
from taskgraph.ids import CollectiveId, Group, delay_of, plain_tag

_CHANNELS = InboundChannel, OutboundChannel, CollectiveChannel


def reduce_kept(value: Any, framework: Framework) -> tuple[Any, ...] | None:
    """Reduce a task's context, one of its channels, or a method of these. None: it is something else."""
    context, names = framework._context, list[str]()
    if type(value) in (MethodType, BuiltinMethodType):
        value, names = value.__self__, [value.__name__]
    if context is None or not (value is context or issubclass(type(value), _CHANNELS)):
        return None
    if value is context:  # `exit` may read these before another epoch has begun
        return kept, (framework, ("context", context.epoch, context._rng), *names)
    channel, side = value.id, "inbound" if isinstance(value, InboundChannel) else "outbound"
    tag = plain_tag(channel.tag), delay_of(channel)
    if not isinstance(channel, CollectiveId):
        return kept, (framework, (side, tag, value.task), *names)
    if not isinstance(value, CollectiveChannel):
        made = context._outbound
        value, names = made.get((channel, True, None)) or made.get((channel, False, None)), [side, *names]
    group = channel.group if type(channel.group) is range else tuple(channel.group)
    return kept, (framework, (channel.kind, tag, group, channel.root, channel.op, value and value.function), *names)


def kept(framework: object, description: tuple[Any, ...], *names: str) -> object:
    """Return what `reduce_kept` has described. Where no epoch can follow, as in a reader, there are no channels."""
    if not isinstance(framework, Framework):
        return None
    context = framework._context
    if context is None:
        return framework._outside_epoch if description[0] == "context" and not names else None
    found: Any
    match description:
        case "context", epoch, rng:
            found, context.epoch, context._rng = context, epoch, rng
        case side, tag, task:
            found = getattr(context, side)(task, tag[0], delay=tag[1])
        case _:
            kind, tag, group, root, op, function = description
            group = group if type(group) is range else Group(group)
            found = context._ends_of(CollectiveId(kind, delayed_tag(*tag), group, root, op), function)
            found.function = function or found.function
    for name in names:
        found = getattr(found, name)
    return found
