"""The snapshot of a loop task, and its parts: the summary, the pickle, and the large values."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from taskgraph.core.checkpoints.file import LOOP
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.summary import Summary
from taskgraph.core.tasks.framework import Stored
from taskgraph.ids import TaskId
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.resume.run_edit import Edit
from taskgraph.state import random_state
from taskgraph.state.packed import ArrayContent, Large, Packed, Places
from taskgraph.state.pickling import pack, unpack

_NO_SUMMARY = b"{}"


class TaskState(NamedTuple):
    """The snapshot of a task.

    Attributes
    ----------
    first_random
        The states of the generators of random numbers that the function starts with.
    has_returned, result
        Whether the function has returned, and its result.
    mailbox
        What the mailbox contained: values that no receive has asked for, and open receives.
    received, marks
        The `Trail` to the current loop.
    next_step
        The next step of the current loop.
    position
        The next step, the number of steps, and the name of the loop, for people.
    logs
        The files that the program writes by ``comm.open``, each with its size at the boundary.
    directory
        The working directory of the task, if the program has changed it.
    steps
        Number of steps that the task has begun (`Mailbox.steps`), and how many of them before its loop.
    earlier_steps
        Number of steps of the loops that have ended, without loops within others.
    modules
        The modules of the program that its function was the first to import.
    imported
        Those of `modules` that this task has imported. None: the checkpoint that the job comes from does not say.
    libraries
        The libraries with variables of the task that were loaded since the job began.
    answers
        What the function has found in files outside of its loops (`Recording`).
    loggers
        The names of the loggers that exist since the job began.
    time
        When all tasks had stopped for the boundary, in nanoseconds.
    is_from_file
        Whether an earlier run has written the state, and the function has not started again since.
    edit
        How this run differs from that one, or None.
    balance
        The `Mailbox.balance`.
    origin
        What the first loop was started from (`taskgraph.loops.resume.provenance`), if the job has checkpoints.
    at_end
        If the function has returned and the job has checkpoints: the state at the end of its last loop, or None.
    files
        The files that a program with `taskgraph.steps` has opened for writing before its loop.
    outputs
        Where its other files are (`taskgraph.loops.outputs.files.OutputMark`).
    gaps, lost
        The subjects of what such a program does not save, and of what an earlier resume has gone without.
    evidence
        What earlier resumes of such a program have shown (`taskgraph.core.protocol.verdict.ResumeEvidence.encode`).
    """

    first_random: random_state.States
    has_returned: bool = False
    result: object = None
    mailbox: Any = None
    received: tuple[bytes, ...] = ()
    marks: tuple[Mark, ...] = ()
    next_step: Mark | None = None
    position: tuple[int, int | None, str] = (0, 0, "")
    logs: tuple[tuple[str, int], ...] = ()
    directory: str | None = None
    steps: tuple[int, int] = (0, 0)
    earlier_steps: int = 0
    modules: tuple[str, ...] = ()
    answers: Mapping[str, list[Any]] = {}
    loggers: tuple[str, ...] = ()
    time: int = 0
    is_from_file: bool = False
    libraries: tuple[str, ...] = ()
    imported: tuple[str, ...] | None = None
    edit: Edit | None = None
    balance: int = 0
    origin: Mapping[str, Any] = {}
    at_end: TaskState | None = None
    files: Mapping[str, tuple[bytes | int, bool]] = {}
    outputs: Any = None
    gaps: tuple[str, ...] = ()
    lost: tuple[str, ...] = ()
    evidence: str = ""

    @property
    def nbytes(self) -> int:
        """The size of the states of its loops."""
        return sum(mark.state.nbytes for mark in (*self.marks, self.next_step) if mark is not None)

    @property
    def shared_bytes(self) -> int:
        """How much of that is expected to be the same in all tasks."""
        return sum(mark.state.shared_bytes for mark in (*self.marks, self.next_step) if mark is not None)

    def mentions(self, name: str) -> bool:
        """Return whether a file name occurs in the state of one of its loops."""
        return any(mark.mentions(name) for mark in (*self.marks, self.next_step) if mark is not None)

    def shared_among(self, parts: Sequence[Large]) -> list[int]:
        """Return the positions of the shared values in the parts that `to_snapshot` has made of this state."""
        marks = (mark for one in (self, self.at_end) if one is not None for mark in (*one.marks, one.next_step))
        shared = {id(mark.state.large[at]) for mark in marks if mark is not None for at in mark.state.shared}
        return [at for at, part in enumerate(parts) if id(part) in shared] if shared else []

    def for_new_rank(self) -> TaskState:
        """Return this for a rank that the job did not have. The files and the directories are those of another."""

        def own(mark: Any) -> Any:
            return mark and mark._replace(directories=None)

        outputs = self.outputs and self.outputs._replace(
            positions=type(self.outputs.positions)(), names=(), shared=(), temporaries=()
        )
        return self._replace(
            marks=tuple(map(own, self.marks)), next_step=own(self.next_step), files={}, outputs=outputs
        )

    def emptied(self) -> TaskState:
        """Return this without the states of its loops, so that their memory is freed."""
        return self._replace(marks=(), next_step=self.next_step and self.next_step._replace(state=Packed()))


def to_snapshot(state: TaskState, places: Places) -> list[Large]:
    """Return the parts of a snapshot. A job without checkpoints needs no summary."""
    packed = pack(_to_be_viewed(state))
    if not state.origin:
        return [_NO_SUMMARY, *places.parts(packed)]
    in_loop = state.at_end or state
    values = Packed() if in_loop.next_step is None else in_loop.next_step.state
    named = (values.table, *values.large) if values.table else ()
    stored = {id(one) for one in packed.large}
    more = {id(one): one for one in named if id(one) not in stored}  # short ones lie within the pickle too
    parts = places.parts(packed._replace(large=(*packed.large, *more.values())))
    numbers = {id(one): 1 + at for at, one in enumerate(parts)}
    summary = Summary(
        step=None if in_loop.next_step is None else in_loop.position[0],
        loop=in_loop.position[2],
        has_returned=state.has_returned,
        can_go_on=state.has_returned and in_loop.origin.get("in_flight_at_end") is not None,
        table=numbers[id(values.table)] if named else None,
        parts=tuple(numbers[id(one)] for one in named[1:]),
        shared_bytes=in_loop.shared_bytes,
        origin={**in_loop.origin, "written": state.origin.get("written", []), "time": state.time},
    )
    return [summary.encode(), *parts]


def _to_be_viewed(state: TaskState) -> TaskState:
    """Let the arrays of the next step be read as views. They are needed only until the loop has been restored."""
    if (mark := state.next_step) is None:
        return state
    large: Any = tuple(one if isinstance(one, bytes) else ArrayContent(one) for one in mark.state.large)
    return state._replace(next_step=mark._replace(state=mark.state._replace(large=large)))


def read_state(store: CheckpointStore, manifest: Manifest, task: TaskId) -> TaskState:
    """Return the state of a task in a checkpoint. Raises CheckpointError."""

    def read() -> list[bytearray]:
        with store.open_task(manifest, task) as reader:
            parts = [bytearray(length) for length in reader.head.lengths]
            reader.fill(parts)
            return parts[reader.head.parts.index(LOOP) :]

    return from_snapshot(store.patiently(read))


def from_snapshot(parts: Sequence[Stored]) -> TaskState:
    """Return the state in the parts of a snapshot, or of a checkpoint of any format."""
    state: TaskState = unpack(parts[1:] if Summary.is_in(parts[0]) else parts)
    return state
