"""Define what a snapshot of a `taskgraph.steps` or `taskgraph.run` task contains, and convert it to and from buffers.

The buffers, or *parts*, are a JSON summary, a pickle of the `TaskState`, and the large values, which stay outside the
pickle. The summary lets a resume inspect a checkpoint without unpickling it.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from taskgraph.core.checkpoints.file import LOOP
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.summary import Summary
from taskgraph.core.tasks.framework import Stored
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import TaskId
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.resume.run_edit import Edit
from taskgraph.state.objects import random_state
from taskgraph.state.objects.packed import ArrayContent, Large, Packed, Places
from taskgraph.state.saving.pickling import pack, unpack

_NO_SUMMARY = b"{}"


class TaskState(NamedTuple):
    """The snapshot of a task.

    "The function" is the function that `taskgraph.run` executes. A `Mark` is the saved state of one loop.

    Attributes
    ----------
    first_random
        The states of the random number generators when the function first started.
    has_returned, result
        Whether the function has returned, and its result.
    mailbox
        The content of the task's mailbox: values that have arrived but were not received yet, and pending receives.
    received, marks
        The replay log (`Trail`) that leads a restarted function to the current loop: the values that the function
        received on the way, and a mark for each loop on the way.
    next_step
        The mark of the current loop, with the state before its next step.
    position
        For messages: the number of the next step, the total number of steps, and the name of the loop.
    logs
        The files that the program writes through ``comm.open``, each with its size at the boundary.
    directory
        The working directory of the task, if the program has changed it.
    steps
        The number of steps that the task has begun (`Mailbox.steps`), and how many of them preceded the current loop.
    earlier_steps
        The total number of steps in the outermost loops that have ended.
    modules
        The modules of the program that were first imported inside the function.
    imported
        The subset of `modules` that this task has imported. None if the job resumed from a checkpoint without this
        field.
    libraries
        The libraries that were loaded after the job began, and in which the task has variables of its own.
    answers
        The results of the function's file accesses outside its loops, which a restart replays (`Recording`).
    loggers
        The names of the loggers that were created after the job began.
    time
        When all tasks had stopped for the boundary, in nanoseconds.
    is_from_file
        Whether the state comes from an earlier run's checkpoint, and the function has not been restarted since.
    edit
        How this run differs from the run that wrote the checkpoint, or None.
    balance
        The number of values that the task has sent, minus the number that have arrived for it (`Mailbox.balance`).
    origin
        The provenance of the first loop, such as its source and inputs (`taskgraph.loops.resume.provenance`). Empty if
        the job has no checkpoints.
    at_end
        The state at the end of the last loop, if the function has returned and the job has checkpoints. Otherwise None.
    files
        For `taskgraph.steps`: the contents of the small files that the program opened for writing before its loop.
    outputs
        For `taskgraph.steps`: the position in the journal of output files, and the offsets of the open files
        (`taskgraph.loops.outputs.files.OutputMark`).
    gaps
        For `taskgraph.steps`: the names of the unprotected state, which this snapshot lacks.
    lost
        For `taskgraph.steps`: the names of the state that an earlier resume could not restore.
    evidence
        For `taskgraph.steps`: what the checks after earlier resumes have shown
        (`taskgraph.core.protocol.verdict.ResumeEvidence.encode`).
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
        """The total size of the saved states of the task's loops, in bytes."""
        return sum(mark.state.nbytes for mark in (*self.marks, self.next_step) if mark is not None)

    @property
    def shared_bytes(self) -> int:
        """How many of `nbytes` are expected to be identical in all tasks."""
        return sum(mark.state.shared_bytes for mark in (*self.marks, self.next_step) if mark is not None)

    def mentions(self, name: str) -> bool:
        """Return whether the file name `name` occurs in the saved state of any loop."""
        return any(mark.mentions(name) for mark in (*self.marks, self.next_step) if mark is not None)

    def shared_among(self, parts: Sequence[Large]) -> list[int]:
        """Return the indices of the `parts`, as `to_snapshot` returned them, that should be identical in all tasks."""
        marks = (mark for one in (self, self.at_end) if one is not None for mark in (*one.marks, one.next_step))
        shared = {id(mark.state.large[at]) for mark in marks if mark is not None for at in mark.state.shared}
        return [at for at, part in enumerate(parts) if id(part) in shared] if shared else []

    def for_new_rank(self) -> TaskState:
        """Return a copy of this state for an additional rank, when the job resumes on more ranks.

        The copy omits the files and working directories, which belong to the rank that saved the state.
        """

        def own(mark: Any) -> Any:
            return mark and mark._replace(directories=None)

        outputs = self.outputs and self.outputs._replace(
            positions=type(self.outputs.positions)(), names=(), shared=(), temporaries=()
        )
        return self._replace(
            marks=tuple(map(own, self.marks)), next_step=own(self.next_step), files={}, outputs=outputs
        )

    def emptied(self) -> TaskState:
        """Return a copy without the saved states of the loops, so that their memory can be freed."""
        return self._replace(marks=(), next_step=self.next_step and self.next_step._replace(state=Packed()))


def to_snapshot(state: TaskState, places: Places) -> list[Large]:
    """Return `state` as the parts of a snapshot. In a job without checkpoints, the summary is empty."""
    packed = pack(_with_arrays_as_views(state))
    if not state.origin:
        return [_NO_SUMMARY, *places.parts(packed)]
    in_loop = state.at_end or state
    values = Packed() if in_loop.next_step is None else in_loop.next_step.state
    named = (values.table, *values.large) if values.table else ()
    stored = {id(one) for one in packed.large}
    # The summary must refer to the table of values and to each large value as a part. Short ones were pickled inline,
    # so store them a second time as parts of their own.
    more = {id(one): one for one in named if id(one) not in stored}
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


def _with_arrays_as_views(state: TaskState) -> TaskState:
    """Mark the arrays of `state.next_step` to be unpickled as views of the snapshot, instead of as copies.

    Views are safe here, because the arrays are needed only until the loop's variables have been restored.
    """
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
    """Return the state stored in `parts`, which come from a snapshot or from a checkpoint with or without a summary."""
    state: TaskState = unpack(parts[1:] if Summary.is_in(parts[0]) else parts)
    return state
