"""Find the unprotected attributes in which a task that was taken over differs from its copies on earlier ranks.

Each rank posts notes on the board: the complete digests of its tasks after `init`, and the attributes that epochs have
changed but not used yet. `taskgraph.graph.audit.carried` decides whether a difference matters.
"""

from __future__ import annotations

import json
import zlib
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from taskgraph.core.definition import Board
from taskgraph.core.protocol.paths import differing, listed
from taskgraph.graph.audit.carried import CARRIED, LossCause, Unused
from taskgraph.graph.audit.task_digests import Digests
from taskgraph.ids import Epoch, TaskId
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import INTERNAL
from taskgraph.state.digest import checksum

TASKS_PER_NOTE = 32
_RETRIES = 3
MAX_PATHS = 100
"""An attribute with more paths than this gets only two digests: one for the internals of libraries, one for the
rest."""


class AttributeDifference(NamedTuple):
    """The paths within an attribute that had different values on another rank."""

    task: TaskId
    name: str
    paths: set[str]
    cause: LossCause


class _TaskNote(NamedTuple):
    digests: Mapping[str, Digests]
    files: Mapping[str, int]
    unused: Unused


class InitComparison:
    """Writes the notes on this rank's tasks, and compares them with those of other ranks."""

    def __init__(self, board: Board) -> None:
        self._board = board
        self._digests: dict[TaskId, Mapping[str, Digests]] = {}
        self._notes = defaultdict[str, dict[TaskId, _TaskNote]](dict)
        self._replaced: dict[TaskId, _TaskNote] = {}
        self._unposted: set[str] = set()
        self._awaited = defaultdict[str, dict[TaskId, Epoch]](dict)
        self._retries = 0

    def built(self, task: TaskId, digests: Mapping[str, Digests], files: Mapping[str, int], cache: Cache) -> None:
        """Record a task whose `init` has just returned, and the versions of the files that it read."""
        notes = self._notes[_subject(task)]
        if task in notes:
            self._replaced[task] = notes[task]
        self._digests[task] = digests
        notes[task] = _TaskNote({name: cache.once(one, "short", _short) for name, one in digests.items()}, files, {})
        if digests:
            self._unposted.add(_subject(task))

    def note_unused(self, task: TaskId, unused: Unused) -> None:
        """Record the attributes of a task that have changed but have not been used yet."""
        notes = self._notes[_subject(task)]
        if notes[task].unused.keys() != unused.keys():
            notes[task] = notes[task]._replace(unused=unused)
            self._unposted.add(_subject(task))

    def post(self) -> None:
        """Start posting the notes that have changed."""
        subjects, self._unposted = self._unposted, set()
        self._board.post({one: zlib.compress(json.dumps(self._notes[one]).encode(), 1) for one in subjects})

    def ask(self, tasks: Iterable[TaskId], boundary: Epoch) -> None:
        """Start fetching the notes on the tasks that this rank runs from `boundary` on."""
        self._awaited.clear()
        for task in tasks:
            self._awaited[_subject(task)][task] = boundary
        self._retries = _RETRIES
        self._board.fetch(list(self._awaited))

    def ask_again(self) -> None:
        """Fetch the missing notes again, since etcd may have failed, or a backup may have been slower."""
        if self._retries:
            self._retries -= 1
            self._board.fetch(list(self._awaited))

    def differences(self) -> Iterator[AttributeDifference]:
        """Yield what differs in the notes that have arrived."""
        for subject, awaited in list(self._awaited.items()):
            if (answers := self._board.answers(subject)) is not None:
                notes = _decoded(answers, awaited)
                notes += [(task, self._replaced.pop(task)) for task in awaited if task in self._replaced]
                for task, note in notes:
                    yield from self._compare(task, note, awaited[task])
                for task, _ in notes:
                    awaited.pop(task, None)
                if not awaited:
                    del self._awaited[subject]

    def since_relaunch(self, tasks: Collection[TaskId], boundary: Epoch) -> Iterator[AttributeDifference]:
        """Yield what differs in the notes of the previous attempt."""
        for subject in set(map(_subject, tasks)):
            for task, note in _decoded(self._board.before_relaunch(subject), tasks):
                yield from self._compare(task, note, boundary)

    def _compare(self, task: TaskId, other: _TaskNote, boundary: Epoch) -> Iterator[AttributeDifference]:
        own = self._notes[_subject(task)][task]
        cause = _cause(differing(own.files, other.files, only_common=True))
        for name, digests in self._digests[task].items():
            if paths := differing(own.digests[name], other.digests.get(name, {})):
                if len(digests) > MAX_PATHS:
                    halves = set(map(_half_of, paths))
                    paths = [path for path in digests if _half_of(path) in halves] or paths
                yield AttributeDifference(task, name, set(paths), cause)
        for name, (unchanged_at, changed) in other.unused.items():
            if unchanged_at < boundary:  # otherwise the repeated epochs change it again
                yield AttributeDifference(task, name, set(changed), CARRIED)


def _subject(task: TaskId) -> str:
    return f"init.{task // TASKS_PER_NOTE}"


def _decoded(answers: Iterable[bytes], tasks: Collection[TaskId]) -> list[tuple[TaskId, _TaskNote]]:
    notes = (pair for answer in answers for pair in json.loads(zlib.decompress(answer)).items())
    return [(int(task), _TaskNote(*note)) for task, note in notes if int(task) in tasks]


def _short(digests: Digests) -> Digests:
    if len(digests) <= MAX_PATHS:
        return digests
    halves = defaultdict(list)
    for path, digest in sorted(digests.items()):
        halves[_half_of(path)].append((path, digest))
    return {half: checksum(found) for half, found in halves.items()}


def _half_of(path: str) -> str:
    return INTERNAL if path.endswith(INTERNAL) else ""


def _cause(changed_files: Collection[str]) -> LossCause:
    why = "different in two processes that have run init"
    if changed_files:
        remedy = "The result would mix old and new data. Keep the files unchanged during the job, or protect the value"
        return LossCause(f"{why}, and {listed(changed_files)} changed in between", remedy)
    remedy = (
        "After a failure the task would have different values. Make init depend on framework.task_id, and not on the "
        "clock, the process, the order of a set, an np.empty array from the driver or data that changes. If each task "
        "may have a value of its own, you can protect the value instead"
    )
    return LossCause(why, remedy)
