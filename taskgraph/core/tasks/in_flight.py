"""The values that a task has put into channels with a delay, and that are not due yet.

They are part of the sender's snapshots, and are sent again after each restore. The receiver could keep them instead,
but a snapshot would then have to wait until all of them have arrived, and for a collective until it is complete.
"""

from __future__ import annotations

import pickle
from collections.abc import Iterator
from typing import Any

from taskgraph.core.tasks.on_commit import pickled_for, unpickled_for
from taskgraph.core.tasks.pickled_names import load_stored
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.ids import ChannelId, CollectiveId, DelayedTag, Epoch, Group, delay_of


class SentValue(NamedTuple):
    """A value that was put in an epoch. `function` is the operation of a collective, if that has to be known."""

    epoch: Epoch
    channel: ChannelId | CollectiveId
    value: Any
    function: Any = None

    @property
    def due(self) -> Epoch:
        """The epoch in which it is received."""
        return self.epoch + delay_of(self.channel)


class InFlight:
    """The values of one task, in `by_due` by the epoch in which they are received. Nobody may change them."""

    def __init__(self, task: object) -> None:
        self._task = task
        self.by_due: dict[Epoch, list[SentValue]] = {}

    def __bool__(self) -> bool:
        return bool(self.by_due)

    def __iter__(self) -> Iterator[SentValue]:
        return (sent for values in self.by_due.values() for sent in values)

    def save(self, calls: bytes) -> bytes:
        """Return the last part of a snapshot: the saved `CommitCalls`, which are a tuple or empty, and these values.

        Raises
        ------
        UsageError
            A value or an operation cannot be pickled.
        """
        if not self.by_due:
            return calls
        plain = [(sent.epoch, _plain(sent.channel), sent.value, sent.function) for sent in self]
        try:
            return _MARK + pickle.dumps((calls, pickled_for(self._task, plain)), protocol=5)
        except Exception as error:
            names = " and ".join(dict.fromkeys(str(sent.channel) for sent in self))
            raise UsageError(
                f"the values in transit in {names} cannot be saved: {type(error).__name__}: {error}; with delay=, put "
                "values that can be pickled, and use an op= function that refers to no open file or lock"
            ) from error

    def load(self, data: bytes) -> bytes:
        """Restore the values from what `save` has returned, and return the saved calls."""
        self.by_due = {}
        if not data.startswith(_MARK):
            return data
        calls, values = load_stored(memoryview(data)[len(_MARK) :])
        for epoch, channel, value, function in unpickled_for(self._task, values):
            sent = SentValue(epoch, _channel_of(*channel), value, function)
            self.by_due.setdefault(sent.due, []).append(sent)
        return bytes(calls)


_MARK = b"in flight 1\n"
"""Begins a part that has such values. A pickle cannot begin so, and a part without any is that of older formats."""
_LOG_MARK = b"log 1\n"


def with_log(log: bytes, rest: bytes) -> bytes:
    """Put a task's saved log, if it has one, in front of what `InFlight.save` has returned."""
    return b"%b%d\n%b%b" % (_LOG_MARK, len(log), log, rest) if log else rest


def split_log(part: bytes) -> tuple[bytes, bytes]:
    """Return what `with_log` was given."""
    if not part.startswith(_LOG_MARK):
        return b"", part
    _, size, both = part.split(b"\n", 2)
    return both[: int(size)], both[int(size) :]


def without_calls(data: Any) -> bytes:
    """Return what `Replica.pending` would have returned if no calls had waited. `data` is any buffer of bytes."""
    log, rest = split_log(bytes(data))
    if not rest.startswith(_MARK):
        return with_log(log, b"")
    _, values = load_stored(memoryview(rest)[len(_MARK) :])
    return with_log(log, _MARK + pickle.dumps((b"", values), protocol=5))


def _plain(channel: ChannelId | CollectiveId) -> tuple[Any, ...]:
    """Return a channel in terms of Python's own types, so that checkpoints do not name our classes."""
    assert isinstance(channel.tag, DelayedTag)
    if isinstance(channel, ChannelId):
        return channel.tag.tag, channel.tag.delay, channel.source, channel.destination
    group = channel.group if isinstance(channel.group, range) else tuple(channel.group)
    return channel.tag.tag, channel.tag.delay, channel.kind, group, channel.root, channel.op


def _channel_of(tag: Any, delay: int, *rest: Any) -> ChannelId | CollectiveId:
    if len(rest) == 2:
        return ChannelId(rest[0], rest[1], DelayedTag(tag, delay))
    kind, group, root, op = rest
    return CollectiveId(kind, DelayedTag(tag, delay), group if isinstance(group, range) else Group(group), root, op)
