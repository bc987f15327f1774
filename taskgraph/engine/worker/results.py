"""Bring what the tasks of a graph return from ``exit`` to the ranks that shall have it.

By default that is every rank, and the results go up the commit tree and down again. With ``results="main"`` it is the
rank of task 0, which asks the others for theirs.

Rule: a rank that shall have the results reports that its tasks have exited only once it has all. So no rank can find
the job over while such a rank lacks one, whoever dies. A rank keeps the results through a failure, since it does not
call ``exit`` again.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Collection, Iterable, Mapping
from typing import Any

from taskgraph.errors import CannotPickle
from taskgraph.ids import Rank, TaskId
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.messages import Topic
from taskgraph.protocol.tree import subtree, tree_place
from taskgraph.snapshots.definition import Encoded
from taskgraph.system.transport import Transport
from taskgraph.tasks.codec import MAX_FRAMES, Codec

log = logging.getLogger(__name__)

_LONG_BYTES = 1 << 16
"""A frame of this size is sent from its own memory. Shorter ones share a message."""


class ResultExchange:
    """The results that one rank has.

    Attributes
    ----------
    known
        By task.
    """

    def __init__(self, rank: Rank, codec: Codec, transport: Transport | None, *, only_main: bool) -> None:
        self._rank, self._codec, self._transport, self._only_main = rank, codec, transport, only_main
        self.known: dict[TaskId, Encoded] = {}

    @property
    def is_complete(self) -> bool:
        """Whether this rank has the results of all tasks."""
        return len(self.known) == len(self._decision.layout.replicas)

    @property
    def has_enough(self) -> bool:
        """Whether this rank has all results that it shall have."""
        return self.is_complete or (self._only_main and self._main != self._rank)

    def adopt(self, decision: Decision) -> None:
        """Enter a generation, whose ranks have not seen the results yet."""
        self._decision, self._main = decision, decision.layout.primary(0)
        self._has_sent_up = self._has_sent_down = self._is_asked = False
        if self._only_main and self._transport is not None and self._main != self._rank:
            self._transport.peer(self._main)

    def add(self, results: Mapping[TaskId, object]) -> None:
        """Take what tasks of this rank have returned."""
        for task, result in results.items():
            try:
                self.known[task] = [] if result is None else self._codec.encode(result)
            except CannotPickle as error:
                log.warning("job.results[%d] is None: the return value of exit cannot be pickled: %s", task, error)
                self.known[task] = []
        if self._only_main and self._transport is not None and self._main == self._rank:
            for rank in self._decision.live:
                if not self._knows(self._decision.layout.primaries_of(rank)):
                    self._transport.peer(rank)
                    self._transport.send_control(rank, Topic.RESULTS, 0, b"")

    def receive(self, frames: list[Any] | bytes) -> None:
        """Take the results that another rank has sent, or the request of the main rank, which is empty."""
        if isinstance(frames, bytes):
            self._is_asked = True
            return
        head, *long = frames
        for task, of_task in pickle.loads(head).items():
            self.known.setdefault(task, [long[frame] if isinstance(frame, int) else frame for frame in of_task])

    def pass_on(self) -> None:
        """Send the results that another rank waits for, once they are here."""
        if self._transport is None or not self.known:
            return
        if self._only_main:
            if self._is_asked:
                self._send_up(self._main, self._decision.layout.primaries_of(self._rank))
            return
        place = tree_place(self._decision.live, self._rank)
        if place.parent is not None and not self._has_sent_up:
            self._send_up(place.parent, self._tasks_below(self._rank))
        if self.is_complete and not self._has_sent_down:
            self._has_sent_down = True
            for child in place.children:
                self._send(child, self.known.keys() - set(self._tasks_below(child)))

    def finish(self) -> None:
        """Wait for results that the news of the end has overtaken, as it may on a rank without tasks."""
        while self._transport is not None and self._transport.is_receiving and not self.has_enough:
            self._transport.pump()
        self.pass_on()
        if self._transport is not None:
            self._transport.release_backlog()

    def _knows(self, tasks: Iterable[TaskId]) -> bool:
        return all(task in self.known for task in tasks)

    def _tasks_below(self, rank: Rank) -> list[TaskId]:
        layout = self._decision.layout
        return [task for below in subtree(self._decision.live, rank) for task in layout.primaries_of(below)]

    def _send_up(self, rank: Rank, tasks: Collection[TaskId]) -> None:
        if not self._has_sent_up and self._knows(tasks):
            self._has_sent_up = True
            self._send(rank, tasks)

    def _send(self, rank: Rank, tasks: Iterable[TaskId]) -> None:
        """Send some results. The first frame of a message has their short frames, and the numbers of the long ones."""
        assert self._transport is not None
        head: dict[TaskId, list[bytearray | int]] = {}
        long: list[Any] = []
        for task in tasks:
            if len(long) + len(self.known[task]) >= MAX_FRAMES and head:
                self._transport.send_bulk(rank, Topic.RESULTS, [pickle.dumps(head, 5), *long])
                head, long = {}, []
            head[task] = []
            for frame in self.known[task]:
                if len(frame) >= _LONG_BYTES and len(long) + 1 < MAX_FRAMES:
                    head[task].append(len(long))
                    long.append(frame)
                else:
                    head[task].append(bytearray(frame))
        if head:
            self._transport.send_bulk(rank, Topic.RESULTS, [pickle.dumps(head, 5), *long])
