"""The graph of an epoch on one rank: compose it, and connect its channels.

Nothing is sent about a graph, unless it may be wrong. The commit shows whether the graph of a finished epoch is valid
(`core.protocol.commit`). A wrong graph may also block. Then some rank waits whose graph differs from that of the
epoch before. After 20 ms it tells the root, which finds out why (`taskgraph.core.protocol.graph_check`).

With a lookahead the ranks are in different epochs, and no longer have the graphs of earlier ones. So the job first
repeats those epochs in lockstep, where the mistake shows again and can be named.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Mapping
from typing import Any

from taskgraph._native.channels.channel import EpochRunner, InboundChannel, OutboundChannel, Port, Processor
from taskgraph._native.channels.delayed import DelayedIn, DelayedOut
from taskgraph._native.collectives.collective import CollectiveChannel
from taskgraph.core.engine.worker.collectives import Collectives
from taskgraph.core.engine.worker.delays import Delays
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.graph import TaskGraph, check
from taskgraph.core.protocol.graph_check import GRAPHS, Activity, Answer, Answers, Question, is_stuck
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.messages import Topic
from taskgraph.core.protocol.placement import Layout
from taskgraph.core.protocol.strides import Repeat
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.replicas import Replicas
from taskgraph.core.system.transport import Transport
from taskgraph.core.tasks.channel import channel_key
from taskgraph.core.tasks.processor import Compute
from taskgraph.core.tasks.task_messenger import TaskMessenger
from taskgraph.errors import GraphError
from taskgraph.ids import ChannelId, CollectiveId, Epoch, Rank, TaskId, delay_of

_REMEMBERED = 1000
"""How many graphs a single process remembers as valid."""


class ChannelEnds:
    """The `EndMaker` of a rank.

    Ends outlive layouts: the route to a task is looked up each time a graph is connected.
    """

    def __init__(
        self, runner: EpochRunner, messenger: TaskMessenger, collectives: Collectives | None, delays: Delays | None
    ) -> None:
        self._runner = runner
        self._collectives, self._delays = collectives, delays
        self.messenger = messenger

    def inbound(self, channel: ChannelId) -> InboundChannel:
        """Return the receiving end."""
        if not delay_of(channel):
            return InboundChannel(self._runner, channel, channel_key(channel))
        end = DelayedIn(self._runner, channel, channel_key(channel))
        end.delays = self._delays
        return end

    def outbound(self, channel: ChannelId) -> OutboundChannel:
        """Return the sending end."""
        if not delay_of(channel):
            return OutboundChannel(self._runner, channel, channel_key(channel))
        end = DelayedOut(self._runner, channel, channel_key(channel))
        end.delays = self._delays
        return end

    def collective(self, collective: CollectiveId, task: TaskId) -> CollectiveChannel:
        """Return the ends that a task has of a collective."""
        assert self._collectives is not None  # the tasks of loops are ours, and compose none
        return self._collectives.channel(collective, task, self._delays if delay_of(collective) else None)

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

    Parameters
    ----------
    delays
        None: the tasks are those of a loop program, whose graph is ours and cannot be wrong.
    repeat
        Asks for a generation that repeats epochs in lockstep.

    Attributes
    ----------
    way
        Returns the port to a task in the layout of the generation (`Routes.to`).
    """

    def __init__(
        self,
        rank: Rank,
        member: Member,
        replicas: Replicas,
        runner: Any,
        transport: Transport | None,
        delays: Delays | None,
        repeat: Callable[[Repeat], None],
    ) -> None:
        self._member, self._delays, self._repeat = member, delays, repeat
        self._rank = rank
        self._replicas = replicas
        self._runner = runner
        self._transport = transport
        self._composed: Epoch = -1
        self._valid: set[int] = set()  # in one process: the fingerprints of the graphs that were checked

    def adopt(self, decision: Decision) -> None:
        """Enter a generation. Every graph is then connected again."""
        place = tree_place(decision.live, self._rank)
        self._parent, self._children = place.parent, place.children
        self._answers = Answers(self._rank, place.children)
        self._last_activity: Activity | None = None
        self._composed = self._changed = self._reported = self._mismatched = -1
        if self._transport is not None:
            self._transport.on_idle = None  # it would tell of a graph of the previous generation
        self.way = Routes(self._rank, decision.layout, self._transport).to

    def compose(self, epoch: Epoch) -> bool:
        """Let every task compose the epoch, and connect what changed. Return True if no task composed anything.

        If the rank has many tasks, some of them run already.
        """
        self._composed = -1  # a question that arrives now is answered when all tasks have composed
        changed, idle = self._replicas.compose(epoch, self.way)
        delays = self._delays
        if changed:  # the other end of a channel with a delay may miss this change only so much later
            self._changed = max(self._changed, epoch + (0 if delays is None else delays.longest))
        if delays is not None and delays.longest:
            delays.composed(epoch)
        self._composed = epoch
        if self._transport is None:
            if epoch <= self._changed:
                self._check_alone(epoch)
        elif epoch <= self._changed or self._answers.question.epoch == epoch:  # a question may precede its epoch
            self._answer_graphs()
            self._transport.on_idle = self._waited
        return idle

    def explain_mismatch(self, epoch: Epoch) -> None:
        """Find, at the root, the channel of a finished epoch that has one end only. Raises GraphError, now or later."""
        if self._member.strides.is_lockstep(epoch):
            self._mismatched = epoch
            self._ask(Question(epoch, GRAPHS + 1))
        else:
            self._repeat(Repeat(self._member.strides.after(epoch)))

    def receive(self, source: Rank, topic: Topic, epoch: Epoch, data: bytes) -> None:
        """Handle a message about the composition of an epoch. It comes from the parent in the tree or from a child."""
        if topic is Topic.ASK:
            self._ask(Question(epoch, pickle.loads(data)))
        elif topic is Topic.BLOCKED:
            self._report_blocked(epoch)
        else:
            number, answer = pickle.loads(data)
            self._add(source, Question(epoch, number), answer)

    def _check_alone(self, epoch: Epoch) -> None:
        """Check a new graph before it runs, since a single process cannot wait."""
        if self._runner.fingerprint not in self._valid or (self._delays is not None and self._delays.longest):
            check(self._graphs(), epoch)
            if len(self._valid) >= _REMEMBERED:
                self._valid.clear()
            self._valid.add(self._runner.fingerprint)

    def _graphs(self) -> dict[TaskId, TaskGraph]:
        primaries = self._replicas.primaries
        graphs = {replica.id: replica.context.graph() for replica in primaries if replica.context is not None}
        return graphs if self._delays is None else self._delays.as_checked(graphs, self._composed)

    def _waited(self) -> None:
        """Handle that this rank has had nothing to do for a while."""
        runner, question = self._runner, self._answers.question
        if self._delays is None or self._transport is None:
            return
        if question.number < GRAPHS and self._answers.lacks(self._rank):
            is_waiting_for_data = self._transport.is_receiving or self._member.lacks_slot
            self._add(self._rank, question, Activity(runner.activity, runner.is_finished, is_waiting_for_data))
        if self._changed >= self._member.committed:  # otherwise the graph is that of a committed epoch, so it is valid
            self._report_blocked(self._composed)

    def _report_blocked(self, epoch: Epoch) -> None:
        if self._parent is None:
            if epoch >= self._member.committed:
                self._ask(Question(epoch, 0))
        elif self._reported < epoch:
            self._reported = epoch
            self._send(self._parent, Topic.BLOCKED, epoch, None)

    # ---- the questions of the root, and the answers ----

    def _ask(self, question: Question) -> None:
        """Pass a new question on to the children, and prepare the answer of this rank."""
        if not self._answers.asks(question):
            return
        if question.number == 0:
            self._last_activity = None
        for child in self._children:
            self._send(child, Topic.ASK, question.epoch, question.number)
        if question.number >= GRAPHS:
            self._answer_graphs()
        elif self._transport is not None:
            self._transport.on_idle = self._waited

    def _answer_graphs(self) -> None:
        question = self._answers.question
        if question.number >= GRAPHS and question.epoch == self._composed:
            self._add(self._rank, question, self._graphs())

    def _add(self, rank: Rank, question: Question, answer: Answer) -> None:
        complete = self._answers.add(rank, question, answer)
        if complete is None:
            return
        if self._parent is not None:
            self._send(self._parent, Topic.COMPOSED, question.epoch, (question.number, complete))
        elif isinstance(complete, Activity):
            self._judge(question, complete)
        else:
            self._check(question.epoch, complete)

    def _judge(self, question: Question, activity: Activity) -> None:
        is_stuck_now, self._last_activity = is_stuck(self._last_activity, activity), activity
        committed, strides = self._member.committed, self._member.strides
        if question.epoch < committed:
            return
        if not is_stuck_now:
            self._ask(Question(question.epoch, question.number + 1))
        elif strides.is_lockstep(committed):
            self._ask(Question(committed, GRAPHS))
        else:
            self._repeat(Repeat(strides.after(strides.after(committed))))

    def _check(self, epoch: Epoch, graphs: Mapping[TaskId, TaskGraph]) -> None:
        check(graphs, epoch)
        if epoch == self._mismatched:
            raise GraphError(f"the ranks disagree about the channels of epoch {epoch}", epoch=epoch)

    def _send(self, rank: Rank, topic: Topic, epoch: Epoch, content: object) -> None:
        assert self._transport is not None
        self._transport.send_control(rank, topic, epoch, pickle.dumps(content))
