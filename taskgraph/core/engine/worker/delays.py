"""Channels and collectives with ``delay=d``, whose values are put in epoch e and received in epoch e + d.

A value is sent at once, stamped with the epoch in which it is due, and waits in the receiver's runner. A collective
gets one *instance* per epoch, which combines and forwards its parts between the processors of the following epochs. The
sender keeps each value until it is due (`taskgraph.core.tasks.in_flight`).

The commit of an epoch checks that each channel has both ends, by summing their keys. For that sum to be zero, the key
of a sending end counts in the epoch in which its value is due, and the key of a receiving end does not count in the
first d epochs of the job.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, cast
from weakref import WeakSet

from taskgraph._native.channels.channel import InboundChannel, OutboundChannel, Port, own_copy
from taskgraph._native.channels.graph_runner import GraphRunner
from taskgraph._native.collectives.collective import Collective
from taskgraph.core.engine.worker.collectives import Collectives
from taskgraph.core.protocol.graph import Ends, TaskGraph
from taskgraph.core.replicas import Replicas
from taskgraph.core.tasks.channel import channel_key
from taskgraph.core.tasks.codec import Codec
from taskgraph.core.tasks.in_flight import SentValue
from taskgraph.ids import ChannelId, CollectiveId, Epoch, TaskId, delay_of


class Delays:
    """Sends and tracks the delayed values of one rank.

    Parameters
    ----------
    epochs
        The number of epochs of the job, or None. A value that is due after the end is not sent, but it is kept in case
        the job is extended.

    Attributes
    ----------
    longest
        The longest delay that a task of this rank has used; 0 if none has.
    """

    replicas: Replicas

    def __init__(self, runner: GraphRunner, collectives: Collectives, codec: Codec, epochs: int | None) -> None:
        self._runner, self._collectives, self._codec, self._epochs = runner, collectives, codec, epochs
        self.longest = 0

    def adopt(self, way: Callable[[TaskId], Port | None]) -> None:
        """Enter a generation. `way` returns the connection to a task, or None for a task of this rank."""
        self._way = way
        self._due: dict[Epoch, list[tuple[TaskId, ChannelId | CollectiveId, int]]] = {}
        self._instances: dict[Epoch, dict[CollectiveId, Collective]] = {}  # by the epoch in which they are due
        self._readers: dict[CollectiveId, WeakSet[InboundChannel]] = {}
        self._correction = 0

    def restored(self) -> None:
        """Resend the values that were in flight at the boundary to which the tasks have been restored."""
        for replica in self.replicas.primaries:
            for sent in replica.in_flight:
                if isinstance(sent.channel, ChannelId):
                    key = channel_key(sent.channel)
                else:
                    key = self._collectives.out_key(sent.channel, replica.id)
                self._send(replica.id, key, sent)

    # ---- called by the ends ----

    def put(self, task: TaskId, end: OutboundChannel, value: object, function: Any) -> None:
        """Keep a copy of a value that a task puts, and send it."""
        sent = SentValue(self._runner.number, end.id, own_copy(value, self._codec), function)
        self._send(task, end.key, sent)
        self.replicas[task].in_flight.add(sent)
        self._correction += end.key

    def expect(self, end: InboundChannel) -> None:
        """Prepare a receiving end of a new processor. It gets None in the first epochs, when nothing is due yet."""
        channel = cast("ChannelId | CollectiveId", end.id)
        self._note_use(channel)
        for epoch in range(self._runner.number, min(delay_of(channel), self._epochs or delay_of(channel))):
            self._runner.accept(end.key, epoch, None)
        if isinstance(channel, CollectiveId):
            self._readers.setdefault(channel, WeakSet()).add(end)

    def has_read(self, end: InboundChannel) -> None:
        """Note that the processor of a receiving end has run."""
        if self._runner.number < delay_of(end.id):
            self._correction -= end.key

    # ---- called by the worker ----

    def composed(self, epoch: Epoch) -> None:
        """Take part in the collectives that the tasks read, even if none of them puts a value.

        This also creates the instance that starts in this epoch and is due later. The tasks will probably read it too,
        and a broadcast can pass through this rank only if the instance exists.
        """
        self._readers = {collective: ends for collective, ends in self._readers.items() if ends}
        for collective, ends in self._readers.items():
            if any(map(self._runner.has_end, ends)):
                delay = delay_of(collective)
                if epoch >= delay:
                    self._instance(collective, epoch)
                self._instance(collective, epoch + delay)

    def finish(self, epoch: Epoch) -> int:
        """Forget the values that were due in an epoch. Return the correction to its sum of channel keys."""
        correction, self._correction = self._correction, 0
        self._due.pop(epoch - 1, None)  # keep this epoch's for the error message, in case its commit finds a mismatch
        for task, _, key in self._due.get(epoch, ()):
            self.replicas[task].in_flight.expire(epoch)
            correction -= key
        self._instances.pop(epoch, None)
        return correction % 2**64

    def as_checked(self, graphs: dict[TaskId, TaskGraph], epoch: Epoch) -> dict[TaskId, TaskGraph]:
        """Return the graphs of an epoch, adjusted so that they list the channel ends that must match in it."""

        def real(ends: Ends) -> Ends:
            ins = tuple(channel for channel in ends.ins if delay_of(channel) <= epoch)
            outs = tuple(channel for channel in ends.outs if not delay_of(channel))
            later_ins = tuple(channel for channel in ends.ins if delay_of(channel) > epoch)
            return Ends(ins, outs, ends.name, later_ins, tuple(filter(delay_of, ends.outs)))

        checked = {task: tuple(map(real, graph)) for task, graph in graphs.items()}
        for task, channel, _ in self._due.get(epoch, ()):
            checked[task] += (Ends((), (channel,)),)
        return checked

    def _note_use(self, channel: ChannelId | CollectiveId) -> None:
        self.longest = max(self.longest, delay_of(channel))
        self.replicas.has_delays = self._runner.has_delays = True

    def _send(self, task: TaskId, key: int, sent: SentValue) -> None:
        channel, due = sent.channel, sent.due
        self._note_use(channel)
        self._due.setdefault(due, []).append((task, channel, key))
        if self._epochs is not None and due >= self._epochs:
            return
        if isinstance(channel, CollectiveId):
            self._instance(channel, due).put(task, sent.value, sent.function)
        elif (port := self._way(channel.destination)) is None:
            self._runner.accept(key, due, own_copy(sent.value, self._codec))
        else:
            self._runner.send_delayed(port, key, due, sent.value)

    def _instance(self, collective: CollectiveId, due: Epoch) -> Collective:
        instances = self._instances.setdefault(due, {})
        if collective not in instances:
            instances[collective] = self._collectives.make(collective, due)
        return instances[collective]
