"""Build the task of a replay, give it the recorded values, and compare what it does with the real run."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from typing import Any, NoReturn

import numpy as np
from numpy.typing import NDArray

from taskgraph._native.channels.channel import (
    EpochRunner,
    InboundChannel,
    OutboundChannel,
    Port,
    Processor,
    Pump,
    own_copy,
)
from taskgraph._native.collectives.combining import read_only
from taskgraph.core.definition import JobDefinition
from taskgraph.core.protocol.messages import Restore
from taskgraph.core.protocol.numerics import Numerics, differences
from taskgraph.core.rank.threads.libraries import loaded_libraries
from taskgraph.core.rank.threads.limit import thread_limit
from taskgraph.core.record.words import counted
from taskgraph.core.replicas import HandedOver, Replicas
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.snapshots.shutdowns import Shutdowns
from taskgraph.core.snapshots.snapshot_interface import NoSnapshots
from taskgraph.core.tasks.framework import ATTRIBUTES
from taskgraph.core.tasks.task import Task
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError
from taskgraph.graph.replay.file import RecordedEpoch, TaskReplay
from taskgraph.graph.replay.observed import DigestedTask, layout_of, name_of
from taskgraph.graph.values import GraphCodec
from taskgraph.ids import ChannelId, CollectiveId, Epoch, TaskId, delay_of
from taskgraph.state.finding.digest import checksum


def first_difference(real: RecordedEpoch, replayed: RecordedEpoch, only_common_state: bool = False) -> str | None:
    """Return the name of the first value that differs. One that a run lacks counts if that run has ended the epoch."""
    for one, other in ((replayed, real), (real, replayed)):
        digests = dict(other.digests)
        for name, digest in one.digests:
            is_expected = other.is_complete and (name.startswith("channel ") or not only_common_state)
            if digests.get(name, None if is_expected else digest) != digest:
                return name
    return None


class Player:
    """Builds and restores the task of a replay. Raises UsageError if it protects other state than the replay has."""

    def __init__(self, definition: JobDefinition, replay: TaskReplay) -> None:
        index = replay.index
        self._replay, self._runner = replay, EpochRunner(definition.codec(), _NoRanks())
        self._played: list[tuple[Epoch, RecordedEpoch, RecordedEpoch]] = []
        self._missing, self._is_earlier = "", ATTRIBUTES not in index.layout
        ends: Any = _Ends(self._runner)
        state: Any = {index.task: _Recorded(replay)}
        self._replicas = Replicas(definition, self._runner, ends, Shutdowns(lambda kind, text: None), state)
        self._replicas.recorder = self
        self._replicas.adopt(Restore(index.first, (), (index.task,), ()), 0, NoSnapshots())
        self._replicas.stop_audit()  # it would show in a debugger and in a profile

    def wrap(self, replica: Replica, task: Task, failed: object) -> Task:
        """Observe the task, as its `ReplayRecorder`."""
        self._task = DigestedTask(replica, task, self._replay.index.digest_version)
        return self._task

    def flush(self) -> None:
        """Do nothing: what was observed is not written."""

    def run(self) -> None:
        """Run the epochs, as far as their values were recorded. Exceptions of the task are not wrapped."""
        runner, codec, port = self._runner, self._task.codec, _Discard()
        for epoch, real in enumerate(self._replay.index.epochs, self._replay.index.first):
            self._task.seen = RecordedEpoch()
            self._played.append((epoch, real, self._task.seen))
            runner.begin(epoch)
            for name, frames in real.received:
                value = codec.decode([self._replay.blobs[number] for number in frames])
                runner.accept(_key_of(name), epoch, own_copy(value, codec))  # aligned as in a job
            self._replicas.compose(epoch, lambda task: port)
            try:
                runner.run()
            except _NotRecorded:
                self._missing = name_of(runner.awaited()[0])
                if real.is_complete:
                    raise UsageError(
                        f"the real run received nothing from channel {self._missing} in epoch {epoch}: an edited task "
                        "can read only the channels that were recorded"
                    ) from None
                return
            runner.give_back()

    @property
    def difference(self) -> str | None:
        """Names the first value that differs from the real run, if any does."""
        found = ((epoch, first_difference(real, replayed, self._is_earlier)) for epoch, real, replayed in self._played)
        return next((f"{name} in epoch {epoch}" for epoch, name in found if name is not None), None)

    def report(self) -> Iterator[str]:
        """Yield messages that compare the epochs that have run with the real ones."""
        epoch, real, replayed = self._played[-1]
        if self.difference is not None:
            yield f"the first difference from the real run is {self.difference}"
        elif count := sum(len(set(one.digests) & set(other.digests)) for _, one, other in self._played):
            yield f"{counted(count, 'value')} compared: the same bits as in the real run"
        if replayed.error and real.error != replayed.error:
            yield (
                f"in epoch {epoch} the recording has {real.error or 'no error'}, but the replay raised {replayed.error}"
            )
        elif real.error and not replayed.error:
            yield f"the replay did not raise the error of the real run: {real.error}"
        elif real.error:
            yield "the real run raised the same error"
        if self._missing and not real.is_complete:
            yield f"the replay reached the end of the recording, before channel {self._missing}"
        if self.difference is not None or (replayed.error and real.error != replayed.error):
            here = Numerics(thread_limit.count or 1, loaded_libraries())
            found = differences({"in the job": self._replay.index.numerics, "here": here}, thread_setting="threads")
            causes = "; ".join([*found, "different arguments or files"])
            yield f"unless you have edited the task, possible causes are: {causes}"


class _Recorded:
    """The state with which a replay begins."""

    def __init__(self, replay: TaskReplay) -> None:
        self._index, self._parts = replay.index, [replay.blobs[number] for number in replay.index.state]

    def restore(self, replica: Replica) -> Epoch:
        recorded = self._index.layout
        if replica.in_earlier_form is not None and ATTRIBUTES not in recorded:
            arrays = {name: _array_like(text) for name, text in recorded.items() if text != "object"}
            replica = replica.in_earlier_form(replica, arrays)
        if (layout := layout_of(replica)) != recorded or _arrays_in(layout) != _arrays_in(recorded):
            raise UsageError(
                f"task {replica.id} protects {layout}, but the replay has {recorded}: pass the arguments of the real "
                "run, and protect the same state in init"
            )
        return HandedOver(self._parts, self._index.first, 0).restore(replica, from_file=True)


def _arrays_in(layout: Mapping[str, str]) -> list[str]:
    return [name for name, text in layout.items() if text != "object"]


def _array_like(text: str) -> NDArray[Any]:
    """Return an empty array, given its description by `layout_of`. Only its name matters if it has fields."""
    found = re.fullmatch(r"([\w<>|]+)(\[[\d, ]*\])( in Fortran order)?", text)
    return np.empty(0) if found is None else np.empty(json.loads(found[2]), found[1], "F" if found[3] else "C")


# ---- channels without other tasks: a collective or a delay is just another channel here ----


def _key_of(name: str) -> int:
    return checksum(name) >> 1  # the top bit marks a message for a task


class _NotRecorded(Exception):
    """A processor waits for a value that the replay lacks."""


class _NoRanks(Pump):
    def pump(self) -> NoReturn:
        raise _NotRecorded

    def poll(self) -> int:
        return 0


class _Discard(Port):
    def send(self, channel: int, epoch: Epoch, value: object, copy: bool) -> int:
        return 0


class _Result(InboundChannel):
    def get(self, copy: bool = True) -> Any:
        return super().get() if copy else read_only(super().get(), GraphCodec())


class _Delayed(OutboundChannel):
    """A job always copies a value with a delay, so the task may go on changing it."""

    def put(self, value: object, copy: bool = True) -> None:
        super().put(value, copy=True)


def _outbound_type(channel: ChannelId | CollectiveId) -> type[OutboundChannel]:
    return _Delayed if delay_of(channel) else OutboundChannel


@dataclass(eq=False)
class _Collective:
    id: CollectiveId
    inbound: InboundChannel | None
    outbound: OutboundChannel | None
    function: object = None


class _Ends:
    """The `EndMaker` of a replay."""

    processor = Processor

    def __init__(self, runner: EpochRunner) -> None:
        self._runner = runner

    def inbound(self, channel: ChannelId) -> InboundChannel:
        return InboundChannel(self._runner, channel, _key_of(name_of(channel)))

    def outbound(self, channel: ChannelId) -> OutboundChannel:
        return _outbound_type(channel)(self._runner, channel, _key_of(name_of(channel)))

    def collective(self, collective: CollectiveId, task: TaskId) -> _Collective:
        end: Any = self._runner, collective, _key_of(name_of(collective)), task
        inbound = _Result(*end) if task in collective.receivers else None
        outbound = _outbound_type(collective)(*end) if task in collective.sources else None
        return _Collective(collective, inbound, outbound)
