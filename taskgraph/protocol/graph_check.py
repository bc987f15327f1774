"""How the root of the commit tree finds out whether an epoch blocks because its graph is wrong. No I/O.

The root asks all ranks what they have composed: first for a hash, then for the graph, if no graph with this hash has
been checked. So a graph that comes back in long epochs is checked once.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from enum import IntEnum
from typing import NamedTuple

from taskgraph.ids import Epoch, Rank, TaskId
from taskgraph.protocol.graph import TaskGraph

_REMEMBERED = 1000
"""How many graphs the root remembers as valid."""


class Question(IntEnum):
    """What the root asks all ranks about an epoch."""

    FINGERPRINT = 0
    GRAPH = 1


class Composition(NamedTuple):
    """What one rank has composed.

    Attributes
    ----------
    fingerprint
        Of all its tasks. The sum of all ranks identifies the graph.
    graphs
        What each of its tasks has composed; None: only the fingerprint was asked for.
    """

    rank: Rank
    fingerprint: int
    graphs: Mapping[TaskId, TaskGraph] | None = None


class GraphCheck:
    """The answers to the newest question of the root."""

    def __init__(self, ranks: Iterable[Rank]) -> None:
        self._ranks = frozenset(ranks)
        self._epoch: Epoch = -1
        self._question = Question.FINGERPRINT
        self._answers: dict[Rank, Composition] = {}
        self._valid: set[int] = set()

    def asks(self, epoch: Epoch, question: Question) -> bool:
        """Return True if this question is new. Then the root has to send it, and earlier answers do not count."""
        if (epoch, question) <= (self._epoch, self._question):
            return False
        self._epoch, self._question, self._answers = epoch, question, {}
        return True

    def answered(self, epoch: Epoch, answer: Composition) -> bool:
        """Store an answer. Return True if it was the last one that was missing."""
        if epoch != self._epoch or (answer.graphs is None) != (self._question is Question.FINGERPRINT):
            return False
        self._answers[answer.rank] = answer
        return self._answers.keys() == self._ranks

    @property
    def is_valid(self) -> bool:
        """Whether the graph that all ranks together have composed has been checked before."""
        return self._fingerprint in self._valid

    @property
    def graph(self) -> dict[TaskId, TaskGraph] | None:
        """The graph of all ranks; None if only its fingerprint is known."""
        if self._question is Question.FINGERPRINT:
            return None
        return {task: graph for answer in self._answers.values() for task, graph in (answer.graphs or {}).items()}

    def passed(self) -> None:
        """Remember that the graph is valid."""
        if len(self._valid) >= _REMEMBERED:
            self._valid.clear()
        self._valid.add(self._fingerprint)

    @property
    def _fingerprint(self) -> int:
        return sum(answer.fingerprint for answer in self._answers.values()) % 2**64
