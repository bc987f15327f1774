"""Find out whether an epoch is blocked because its graph is invalid, or is only waiting for a slow task.

Sending all graphs to the root is expensive, so the root first sends *probes* to see whether the epoch is stuck. A rank
answers a probe only when it has been idle for a while, and the answers are summed up along the commit tree. A slow task
therefore delays one probe, and costs nothing more. If two consecutive probes find the same `Activity`, nothing has
happened on any rank between them. Only then does the root ask for the graphs.

This module contains only the logic, and does no I/O.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from taskgraph.core.protocol.graph import TaskGraph
from taskgraph.ids import Epoch, Rank, TaskId

GRAPHS = 1 << 62
"""The `Question.number` that asks for the graphs. It is higher than the number of any probe, which counts from 0."""


class Question(NamedTuple):
    """A probe, or a request for the graphs, that the root sends to all ranks. Later questions compare as greater."""

    epoch: Epoch
    number: int


class Activity(NamedTuple):
    """The answer of a rank, or of a subtree of ranks, to a probe.

    Attributes
    ----------
    events
        The sum of the ranks' event counters. A counter grows with each processor that runs and each value that arrives.
    is_finished
        Whether these ranks have done all their work of the epoch.
    is_receiving
        Whether one of the ranks is receiving a large value or waiting for a free slot, either of which may take
        arbitrarily long.
    """

    events: int
    is_finished: bool
    is_receiving: bool = False


Answer = Activity | Mapping[TaskId, TaskGraph]


def merged(answers: Collection[Answer]) -> Answer:
    """Merge the answers of several ranks to the same question into one."""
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
        """Make `question` the current one and return True, if it is newer than the current question.

        The answers to the previous question are then discarded, and the caller has to pass the question on to the
        children.
        """
        if question <= self.question:
            return False
        self.question, self._answers = question, {}
        return True

    def lacks(self, rank: Rank) -> bool:
        """Return True if a rank has not answered the newest question."""
        return self.question.epoch >= 0 and rank not in self._answers

    def add(self, rank: Rank, question: Question, answer: Answer) -> Answer | None:
        """Store an answer. If no answer is missing any more, return the merged answer of the subtree."""
        if question != self.question:
            return None
        self._answers[rank] = answer
        return merged(self._answers.values()) if self._answers.keys() == self._ranks else None


def is_stuck(before: Activity | None, now: Activity) -> bool:
    """Return True if the epoch can make no more progress, given the answers to the last two probes."""
    return now == before and not now.is_finished and not now.is_receiving
