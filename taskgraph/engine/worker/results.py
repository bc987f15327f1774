"""Bring what the tasks of a graph return from ``exit`` to every rank: up the commit tree, and down again.

Rule: a rank reports that its tasks have exited only once it has all results. So no rank can find the job over while a
rank with tasks lacks one, whoever dies. A rank keeps the results through a failure, since it does not call ``exit``
again.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Mapping

from taskgraph.errors import CannotPickle
from taskgraph.ids import Rank, TaskId
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.messages import Topic
from taskgraph.protocol.tree import subtree, tree_place
from taskgraph.snapshots.replicas import Encoded
from taskgraph.system.transport import Transport
from taskgraph.tasks.codec import Codec

log = logging.getLogger(__name__)


class ResultExchange:
    """The results that one rank has.

    Attributes
    ----------
    known
        By task.
    """

    def __init__(self, rank: Rank, codec: Codec, transport: Transport | None) -> None:
        self._rank, self._codec, self._transport = rank, codec, transport
        self.known: dict[TaskId, Encoded] = {}

    @property
    def is_complete(self) -> bool:
        """Whether this rank has the results of all tasks."""
        return len(self.known) == len(self._decision.layout.replicas)

    def adopt(self, decision: Decision) -> None:
        """Enter a generation, whose tree has not seen the results yet."""
        self._decision = decision
        self._has_sent_up = self._has_sent_down = False

    def add(self, results: Mapping[TaskId, object]) -> None:
        """Take what tasks of this rank have returned."""
        for task, result in results.items():
            try:
                self.known[task] = [] if result is None else [bytearray(one) for one in self._codec.encode(result)]
            except CannotPickle as error:
                log.warning("job.results[%d] is None: what exit has returned cannot be pickled: %s", task, error)
                self.known[task] = []

    def receive(self, data: bytes) -> None:
        """Take the results that a neighbor in the tree has sent."""
        self.known = pickle.loads(data) | self.known

    def pass_on(self) -> None:
        """Send the results of the subtree to the parent, and all results to the children, once they are here."""
        if self._transport is None or not self.known:
            return
        live, layout = self._decision.live, self._decision.layout
        place = tree_place(live, self._rank)
        if place.parent is not None and not self._has_sent_up:
            tasks = [task for rank in subtree(live, self._rank) for task in layout.primaries_of(rank)]
            self._has_sent_up = all(task in self.known for task in tasks)
            if self._has_sent_up and tasks:
                data = pickle.dumps({task: self.known[task] for task in tasks}, 5)
                self._transport.send_bulk(place.parent, Topic.RESULTS, data)
        if place.children and self.is_complete and not self._has_sent_down:
            self._has_sent_down, data = True, pickle.dumps(self.known, 5)
            for child in place.children:
                self._transport.send_bulk(child, Topic.RESULTS, data)
