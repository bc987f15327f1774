"""How the ranks find out whether an epoch blocks because its graph is wrong, or only waits for a slow task. No I/O.

Sending all graphs to the root is expensive, so the root first probes whether the epoch is stuck. A rank answers a probe
only when it has had nothing to do for a while, and answers are added up along the commit tree. So a slow task holds up
one probe, and costs nothing more. If two probes in a row find the same `Activity`, nothing has happened on any rank
between them. Only then does the root ask for the graphs.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from taskgraph.core.protocol.graph import TaskGraph
from taskgraph.ids import Epoch, Rank, TaskId

GRAPHS = 1 << 62
"""The number of the question that asks for the graphs. Those of the probes of an epoch count from 0."""


class Question(NamedTuple):
    """What the root asks all ranks. Later questions compare as greater."""

    epoch: Epoch
    number: int


class Activity(NamedTuple):
    """The answer of some ranks to a probe.

    Attributes
    ----------
    events
        The sum of numbers that grow with each processor that has run, and each value that has arrived.
    is_finished
        Whether these ranks have done all their work of the epoch.
    is_receiving
        Whether one of them waits for a long value or for a free slot, which may take any time.
    """

    events: int
    is_finished: bool
    is_receiving: bool = False


Answer = Activity | Mapping[TaskId, TaskGraph]


def merged(answers: Collection[Answer]) -> Answer:
    """Return the answer of some ranks together."""
    activities = [answer for answer in answers if isinstance(answer, Activity)]
    if activities:
        events, finished, receiving = zip(*activities, strict=True)
        return Activity(sum(events), all(finished), any(receiving))
    return {task: graph for answer in answers if isinstance(answer, Mapping) for task, graph in answer.items()}


class Answers:
    """The answers of a rank and its children to the newest question."""

    def __init__(self, rank: Rank, children: Collection[Rank]) -> None:
        self._ranks = frozenset({rank, *children})
        self.question = Question(-1, 0)
        self._answers: dict[Rank, Answer] = {}

    def asks(self, question: Question) -> bool:
        """Return True if a question is new. Then it has to be passed on, and earlier answers do not count."""
        if question <= self.question:
            return False
        self.question, self._answers = question, {}
        return True

    def lacks(self, rank: Rank) -> bool:
        """Return True if a rank has not answered the newest question."""
        return self.question.epoch >= 0 and rank not in self._answers

    def add(self, rank: Rank, question: Question, answer: Answer) -> Answer | None:
        """Store an answer. Return that of the subtree if this was the last one that was missing."""
        if question != self.question:
            return None
        self._answers[rank] = answer
        return merged(self._answers.values()) if self._answers.keys() == self._ranks else None


def is_stuck(before: Activity | None, now: Activity) -> bool:
    """Return True if nothing can happen any more, given the answers to the newest probe and to the one before."""
    return now == before and not now.is_finished and not now.is_receiving
