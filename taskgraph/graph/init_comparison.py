"""Compare what `init` has made of one task in two processes: its primary, and a backup or its heir after a failure."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Iterator, Mapping

from taskgraph.graph.task_digests import Digests, digests_of
from taskgraph.protocol.paths import differing
from taskgraph.snapshots.definition import Board
from taskgraph.snapshots.replica import Replica
from taskgraph.state.digest import checksum

TASKS = 2
"""Of the tasks that a rank builds for a generation, so many of each class and role are compared."""
MAX_PATHS = 100
"""An attribute with more values is compared as a whole."""


class InitComparison:
    """Leaves the checksums of some tasks on the board, and finds those of other ranks there.

    Parameters
    ----------
    has_backups
        Whether two ranks build each task at the start.
    """

    def __init__(self, board: Board, *, has_backups: bool) -> None:
        self._board = board
        self._expects_answers = has_backups
        self._counts = Counter[tuple[type, bool]]()
        self._unposted: dict[str, bytes] = {}
        self._open: dict[str, tuple[type, dict[str, Digests]]] = {}

    def built(self, replica: Replica) -> None:
        """Take note of a task whose `init` has just returned."""
        group = type(replica.task), replica.framework.is_primary
        self._counts[group] += 1
        if self._counts[group] <= TASKS and (digests := digests_of(replica).of_all()):
            subject = f"init.{replica.id}"
            self._open[subject] = type(replica.task), digests
            self._unposted[subject] = json.dumps({name: _short(one) for name, one in digests.items()}).encode()

    def differences(self) -> Iterator[tuple[type, dict[str, set[str]]]]:
        """After an epoch: yield the class of each task that differs elsewhere, with the paths in each attribute."""
        if self._unposted:  # not earlier, when it would delay a recovery
            notes, self._unposted = self._unposted, {}
            self._board.post(notes, list(notes) if self._expects_answers else [])
        self._counts.clear()
        self._expects_answers = True  # a task that is built from now on has run elsewhere
        for subject in list(self._open):
            if (answer := self._board.answer(subject)) is not None:
                cls, digests = self._open.pop(subject)
                others = json.loads(answer)
                found = {name: _differing(one, others.get(name, {})) for name, one in digests.items()}
                if any(found.values()):
                    yield cls, {name: paths for name, paths in found.items() if paths}


def _short(digests: Digests) -> Digests:
    return digests if len(digests) <= MAX_PATHS else {"": checksum(repr(sorted(digests.items())))}


def _differing(own: Digests, other: Mapping[str, int]) -> set[str]:
    paths = set(differing(_short(own), other))
    return set(own) if paths and len(own) > MAX_PATHS else paths
