"""Find out whether a graph hangs or is only waiting for something slow, and explain a hang.

The root of the commit tree sends a *probe* whenever it has been idle for a while. A rank answers only once it is idle
too, and the answers are summed up along the tree. A slow task therefore delays one probe, and costs nothing more.

Time decides only when to ask. The verdict rests on counts, as in Mattern's four-counter method. If two probes in a
row find the same `Activity`, then all ranks were idle at the same moment between them. If they had then received every
message that was sent, and none waited for anything but a message, nothing can ever wake them. Only then does the root
ask for the graphs, which are expensive to send.

This module contains only the logic, and does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from enum import Enum, auto

from taskgraph.core.protocol.graph import TaskGraph
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import GraphError
from taskgraph.ids import ChannelId, CollectiveId, Epoch, Rank, TaskId, delay_of


class Subject(Enum):
    """What the root asks about."""

    ACTIVITY = auto()
    STRANGERS = auto()
    """The activity too, but each rank first looks for messages from ranks that it does not listen to.

    Such a message has a delay, or belongs to an invalid graph. It would otherwise count as under way forever.
    """
    GRAPHS = auto()


class Question(NamedTuple):
    """A question that the root sends to all ranks. `number` grows with each one, and `epoch` is that of the graphs."""

    number: int
    subject: Subject
    epoch: Epoch


class Activity(NamedTuple):
    """The answer of a rank, or of a subtree of ranks, to a probe.

    Attributes
    ----------
    events
        The sum of the ranks' event counters. A counter grows with each epoch and with each processor that runs.
    sent, received
        The numbers of messages in this generation, apart from the questions and their answers.
    is_excused
        Whether one of the ranks waits for something that these counts do not show: a free slot, a new generation, or
        the completion of a send.
    """

    events: int
    sent: int
    received: int
    is_excused: bool = False


class MissingValue(NamedTuple):
    """A value that the next processor of a task lacks."""

    task: TaskId
    processor: int
    channel: ChannelId | CollectiveId


class Graphs(NamedTuple):
    """The answer to a question for the graphs. It is not complete if one of the ranks has not composed the epoch."""

    by_task: Mapping[TaskId, TaskGraph]
    waits: Sequence[MissingValue]
    is_complete: bool


Answer = Activity | Graphs


def merged(answers: Collection[Answer]) -> Answer:
    """Merge the answers of several ranks to the same question into one."""
    if activities := [answer for answer in answers if isinstance(answer, Activity)]:
        events, sent, received, excused = zip(*activities, strict=True)
        return Activity(sum(events), sum(sent), sum(received), any(excused))
    parts = [answer for answer in answers if isinstance(answer, Graphs)]
    return Graphs(
        {task: graph for part in parts for task, graph in part.by_task.items()},
        [wait for part in parts for wait in part.waits],
        all(part.is_complete for part in parts),
    )


class Answers:
    """The answers of a rank and its children to the newest question.

    Attributes
    ----------
    question
        The newest question, or None once all have answered it.
    """

    def __init__(self, rank: Rank, children: Collection[Rank]) -> None:
        self._ranks = frozenset({rank, *children})
        self.question: Question | None = None
        self._answers: dict[Rank, Answer] = {}

    def ask(self, question: Question) -> None:
        """Make `question` the current one, and discard the answers to the previous one."""
        self.question, self._answers = question, {}

    def lacks(self, rank: Rank) -> bool:
        """Return True if a rank has yet to answer the newest question."""
        return self.question is not None and rank not in self._answers

    def add(self, rank: Rank, question: Question, answer: Answer) -> Answer | None:
        """Store an answer. If no answer is missing any more, return the merged answer of the subtree."""
        if question != self.question:
            return None
        self._answers[rank] = answer
        if self._answers.keys() != self._ranks:
            return None
        self.question = None
        return merged(self._answers.values())


def next_subject(before: Activity | None, now: Activity) -> Subject:
    """Return what to ask next, given the answers to the last two probes. `Subject.GRAPHS` means that the job hangs."""
    if now != before:
        return Subject.ACTIVITY
    if now.sent != now.received:
        return Subject.STRANGERS
    return Subject.ACTIVITY if now.is_excused else Subject.GRAPHS


def hang_error(graphs: Graphs, epoch: Epoch) -> GraphError:
    """Return the error for a job that hangs although `graph.check` finds nothing wrong.

    Most tasks only wait for others that wait too. The error names a value that has been put, if there is one.
    """
    evidence = (
        "all ranks are idle, and have received every message that was sent. This is a bug in taskgraph: please report "
        "it, and run the job again on another number of ranks"
    )
    if not graphs.waits:
        return GraphError(
            f"the job hangs in epoch {epoch}, although no task waits for a value: {evidence}", epoch=epoch
        )
    waits = sorted(graphs.waits, key=lambda wait: wait[:2])
    stopped_at = {wait.task: wait.processor for wait in waits}
    lost = next((wait for wait in waits if _was_put(wait.channel, graphs.by_task, stopped_at)), None)
    task, _, channel = lost or waits[0]
    name = f"channel {channel}" if isinstance(channel, ChannelId) else channel
    return GraphError(
        f"the job hangs in epoch {epoch}: task {task} waits for the value of {name}, which "
        f"{'has been put, but ' if lost else ''}cannot arrive, since {evidence}",
        task=task,
        epoch=epoch,
        channel=channel,
    )


def _was_put(
    channel: ChannelId | CollectiveId, graphs: Mapping[TaskId, TaskGraph], stopped_at: Mapping[TaskId, int]
) -> bool:
    """Return True if all processors that put a value into a channel have run."""
    sources = [channel.source] if isinstance(channel, ChannelId) else channel.sources
    return delay_of(channel) > 0 or all(
        any(channel in ends.outs for ends in graphs.get(task, ())[: stopped_at.get(task)]) for task in sources
    )
