"""The graph of an epoch on one rank: compose it, and connect its channels.

Nothing is sent about a graph, unless it may be wrong. The commit shows whether the graph of a finished epoch is valid
(`taskgraph.protocol.commit`). A wrong graph may also block. Then some rank waits whose graph differs from that of the
epoch before. After 20 ms it tells the root, which asks all ranks for what they have composed.
"""

from __future__ import annotations

import pickle
from typing import Any

from taskgraph._native.channel import EpochRunner, InboundChannel, OutboundChannel, Port, Processor
from taskgraph._native.collective import CollectiveChannel
from taskgraph.engine.worker.collectives import Collectives
from taskgraph.errors import GraphError
from taskgraph.ids import ChannelId, CollectiveId, Epoch, Rank, TaskId
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.graph import check
from taskgraph.protocol.graph_check import Composition, GraphCheck, Question
from taskgraph.protocol.messages import Topic
from taskgraph.protocol.placement import Layout
from taskgraph.protocol.tree import tree_place
from taskgraph.snapshots.replicas import Replicas
from taskgraph.system.transport import Transport
from taskgraph.tasks.channel import channel_key
from taskgraph.tasks.processor import Compute
from taskgraph.tasks.task_messenger import TaskMessenger


class ChannelEnds:
    """The `EndMaker` of a rank.

    Ends outlive layouts: the route to a task is looked up each time a graph is connected.
    """

    def __init__(self, runner: EpochRunner, messenger: TaskMessenger, collectives: Collectives | None) -> None:
        self._runner = runner
        self._collectives = collectives
        self.messenger = messenger

    def inbound(self, channel: ChannelId) -> InboundChannel:
        """Return the receiving end."""
        return InboundChannel(self._runner, channel, channel_key(channel))

    def outbound(self, channel: ChannelId) -> OutboundChannel:
        """Return the sending end."""
        return OutboundChannel(self._runner, channel, channel_key(channel))

    def collective(self, collective: CollectiveId, task: TaskId) -> CollectiveChannel:
        """Return the ends that a task has of a collective."""
        assert self._collectives is not None  # the tasks of loops are ours, and compose none
        return self._collectives.channel(collective, task)

    def processor(
        self, task: TaskId, index: int, compute: Compute, ins: tuple[Any, ...], outs: tuple[Any, ...]
    ) -> Processor:
        """Return a processor."""
        return Processor(task, index, compute, ins, outs)


class Routes:
    """The routes from a rank to the tasks of one layout.

    Parameters
    ----------
    transport
        None in a job of one rank, which runs every task.
    """

    def __init__(self, rank: Rank, layout: Layout, transport: Transport | None) -> None:
        self._layout = layout
        self._rank = rank
        self._transport = transport
        self._ports: dict[TaskId, Port | None] = {}

    def to(self, task: TaskId) -> Port | None:
        """Return the port to a task, or None if the task is on this rank. The port also receives from there."""
        if task not in self._ports:
            primary = self._layout.primary(task)
            port = None
            if primary != self._rank and self._transport is not None:
                port = self._transport.peer(primary)
            self._ports[task] = port
        return self._ports[task]


class Composing:
    """Composes the epochs of one rank.

    Attributes
    ----------
    routes
        From this rank to the tasks of the generation.
    """

    def __init__(self, rank: Rank, replicas: Replicas, runner: EpochRunner, transport: Transport | None) -> None:
        self._rank = rank
        self._replicas = replicas
        self._runner = runner
        self._transport = transport
        self._composed: Epoch = -1

    def adopt(self, decision: Decision) -> None:
        """Enter a generation. Every graph is then connected again."""
        place = tree_place(decision.live, self._rank)
        self._parent, self._children = place.parent, place.children
        self._check = GraphCheck(decision.live) if place.parent is None else None
        self._composed = self._changed = self._reported = self._mismatched = -1
        self._asked = (-1, Question.FINGERPRINT)
        if self._transport is not None:
            self._transport.on_idle = None  # it would tell of a graph of the previous generation
            for rank in self._correspondents(decision):
                self._transport.peer(rank)
        self.routes = Routes(self._rank, decision.layout, self._transport)

    def _correspondents(self, decision: Decision) -> set[Rank]:
        """Return the ranks that send to this one outside of channels: its neighbors in the tree, and replicas."""
        others = {rank for rank in (self._parent, *self._children) if rank is not None}
        for replicas in decision.layout.replicas:
            if self._rank in replicas:
                others.update(replicas)
        return others - {self._rank}

    def compose(self, epoch: Epoch) -> bool:
        """Let every task compose the epoch, and connect what changed. Return True if no task composed anything.

        If the rank has many tasks, some of them run already.
        """
        self._composed = -1  # a question that arrives now is answered when all tasks have composed
        changed, idle = self._replicas.compose(epoch, self.routes.to)
        if changed:
            self._changed = epoch
        self._composed = epoch
        if self._asked[0] == epoch:  # the question came before the answer was known
            self._answer(*self._asked)
        if self._changed == epoch:
            if self._transport is None:
                self._ask(epoch, Question.FINGERPRINT)
            else:
                self._transport.on_idle = self._waited
        return idle

    def explain_mismatch(self, epoch: Epoch) -> None:
        """Find, at the root, the channel of a finished epoch that has one end only. Raises GraphError, now or later."""
        self._mismatched = epoch
        self._ask(epoch, Question.GRAPH)

    def receive(self, source: Rank, topic: Topic, epoch: Epoch, data: bytes) -> None:
        """Handle a message about the composition of an epoch. It comes from the parent in the tree or from a child."""
        if topic is Topic.ASK:
            self._pass_on(epoch, Question(data[0]))
        elif topic is Topic.BLOCKED:
            self._report_blocked(epoch)
        elif self._check is None:
            self._send_up(topic, epoch, data)
        else:
            self._answered(epoch, pickle.loads(data))

    def _waited(self) -> None:
        if self._changed == self._composed:  # otherwise the graph is that of a finished epoch, so it is valid
            self._report_blocked(self._composed)

    def _report_blocked(self, epoch: Epoch) -> None:
        if self._check is not None:
            self._ask(epoch, Question.FINGERPRINT)
        elif self._reported < epoch:
            self._reported = epoch
            self._send_up(Topic.BLOCKED, epoch, b"")

    # ---- the question of the root, and the answers ----

    def _ask(self, epoch: Epoch, question: Question) -> None:
        assert self._check is not None
        if epoch >= self._composed and self._check.asks(epoch, question):
            self._pass_on(epoch, question)

    def _pass_on(self, epoch: Epoch, question: Question) -> None:
        for child in self._children:
            assert self._transport is not None
            self._transport.send_control(child, Topic.ASK, epoch, bytes([question]))
        self._asked = (epoch, question)
        if self._composed == epoch:
            self._answer(epoch, question)

    def _answer(self, epoch: Epoch, question: Question) -> None:
        graphs = None
        if question is Question.GRAPH:
            primaries = self._replicas.primaries
            graphs = {replica.id: replica.context.graph() for replica in primaries if replica.context is not None}
        answer = Composition(self._rank, self._runner.fingerprint, graphs)
        if self._check is None:
            self._send_up(Topic.COMPOSED, epoch, pickle.dumps(answer))
        else:
            self._answered(epoch, answer)

    def _answered(self, epoch: Epoch, answer: Composition) -> None:
        assert self._check is not None
        if not self._check.answered(epoch, answer):
            return
        graph = self._check.graph
        if graph is not None:
            check(graph, epoch)
            if epoch == self._mismatched:
                raise GraphError(f"the ranks disagree about the channels of epoch {epoch}", epoch=epoch)
            self._check.passed()
        elif not self._check.is_valid:
            self._ask(epoch, Question.GRAPH)

    def _send_up(self, topic: Topic, epoch: Epoch, data: bytes) -> None:
        assert self._transport is not None and self._parent is not None
        self._transport.send_control(self._parent, topic, epoch, data)
