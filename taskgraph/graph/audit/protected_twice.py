"""Find objects that several tasks protect and that epochs change, such as one model that the builder gives to all.

Tasks in one process then change each other's state. Tasks in different processes have their own copies of the driver's
objects, but only until a takeover brings them together. To detect that case, ranks post the object's path on the board.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import NamedTuple

from taskgraph.core.definition import Board
from taskgraph.core.snapshots.replica import Replica
from taskgraph.graph.driver import DriverVariables
from taskgraph.graph.objects import ProtectedObjects
from taskgraph.ids import TaskId
from taskgraph.state.content_cache import Cache
from taskgraph.state.contents import ContentReader
from taskgraph.state.digest import checksum
from taskgraph.state.gaps import Gap

_REMEDY = "Give each task an object of its own: create it in init, or protect copy.deepcopy(...) of it"


class _ProtectedObject(NamedTuple):
    value: object
    path: str
    tasks: list[TaskId]


class ProtectedTwice:
    """Watches the protected objects of a rank. Create it before any task, since `init` may add to the driver's."""

    def __init__(self, driver: DriverVariables, board: Board | None) -> None:
        self._board = board
        self._of_driver = {} if board is None else driver.objects()
        self._suspects: list[tuple[_ProtectedObject, int]] = []
        self._posted: dict[str, _ProtectedObject] = {}

    @property
    def awaits_answers(self) -> bool:
        """Whether `findings` has asked the board, and has not seen its answer yet."""
        return bool(self._posted)

    def begin(self, primaries: Sequence[Replica]) -> None:
        """Record the objects that several tasks protect, or that are reachable from the driver's variables."""
        found: dict[int, _ProtectedObject] = {}
        for replica in primaries:
            if isinstance(replica.objects, ProtectedObjects):
                for path, (value, _) in replica.objects.found.items():
                    found.setdefault(id(value), _ProtectedObject(value, path, [])).tasks.append(replica.id)
        suspects = (one for key, one in found.items() if len(one.tasks) > 1 or key in self._of_driver)
        self._suspects = [(one, _digest(one.value)) for one in suspects]

    def findings(self) -> Iterator[Gap]:
        """Yield a gap for the objects that have changed, at most one per task."""
        changed: dict[TaskId, _ProtectedObject] = {}
        for one, digest in self._suspects:
            if one.tasks[0] not in changed and _digest(one.value) != digest:
                changed[one.tasks[0]] = one
        self._suspects = [(one, digest) for one, digest in self._suspects if one.tasks[0] not in changed]
        notes = {}
        for task, one in changed.items():
            if len(one.tasks) > 1:
                why = f"one object that tasks {task} and {one.tasks[1]} both protect, and an epoch has changed it"
                yield Gap(one.path, f"{why}: the result depends on which tasks share a process", _REMEDY)
            else:
                subject = f"protects.{checksum(self._of_driver[id(one.value)][0])}"
                self._posted[subject], notes[subject] = one, str(task).encode()
        if self._board is not None:
            self._board.post(notes)
            self._board.fetch(notes)  # of any two ranks, the later one sees the note of the other
            yield from self._on_other_ranks(self._board)

    def _on_other_ranks(self, board: Board) -> Iterator[Gap]:
        for subject, one in list(self._posted.items()):
            if (answers := board.answers(subject)) is not None:
                del self._posted[subject]
                if others := set(map(int, answers)).difference(one.tasks):
                    first, second = sorted((one.tasks[0], min(others)))
                    why = (
                        f"an object of the driver that tasks {first} and {second} both protect, and an epoch has "
                        "changed it: after a takeover they would share it"
                    )
                    yield Gap(self._of_driver[id(one.value)][0], why, _REMEDY)


def _digest(value: object) -> int:
    return ContentReader(complete=False, summary=lambda _: None, summarized=(), cache=Cache()).shallow(value)
