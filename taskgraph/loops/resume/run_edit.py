"""Combine the tasks' findings into one description of how a resumed loop differs from its checkpoint.

A change of the *source* is taken to be a deliberate edit. A change of the *inputs* (the command line, the working
directory, the files read before the loop) may instead mean that this is a different computation under the same name.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from taskgraph.config import Config
from taskgraph.core.checkpoints.inputs import ARGUMENTS
from taskgraph.core.protocol.summary import Summary
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId

MOST_LISTING = 3
"""The most tasks that print a list of the values which an edit has changed."""


class Edit(NamedTuple):
    """How a run differs from the one that wrote its checkpoint. It is the same for all tasks.

    Attributes
    ----------
    is_edited
        Whether the source or the inputs differ.
    inputs
        A phrase for each input that differs. The job refuses to resume if they change an initial value. Empty if the
        user has declared ``inputs=``, or has confirmed the change.
    files
        The input files that have changed.
    starts_live
        Whether the tasks really exchange their messages before the first loop, instead of replaying them, so that
        edited values reach other tasks. That is impossible if only some tasks have returned, or if such a message was
        received inside a loop.
    listing
        The tasks that print the values which the edit has changed.
    is_extended
        Whether the job had finished, and now continues with more steps.
    is_forced
        Whether the user has passed ``resume="changed"``.
    environment
        The environment variables that the program names, and that differ.
    of_other_ranks
        The `Name` of the checkpoint as a plain tuple, if it was written by another number of ranks.
    """

    is_edited: bool = False
    inputs: tuple[str, ...] = ()
    files: tuple[str, ...] = ()
    starts_live: bool = False
    listing: tuple[TaskId, ...] = (0,)
    is_extended: bool = False
    is_forced: bool = False
    environment: tuple[str, ...] = ()
    of_other_ranks: tuple[int, str, int] | None = None


class TaskChanges(NamedTuple):
    """What has changed since one task was saved.

    Attributes
    ----------
    has_other_code
        Whether the code of the job's function differs. In a notebook, there is no source file that would show this.
    sources, files
        The paths of the modules and of the input files that have changed.
    command
        A phrase for the working directory and one for the arguments, if they differ.
    environment
        The names of the environment variables that differ.
    """

    has_other_code: bool = False
    sources: Sequence[str] = ()
    files: Sequence[str] = ()
    command: Sequence[str] = ()
    environment: Sequence[str] = ()


class TaskFinding(NamedTuple):
    """What the root needs to know of a saved task.

    Attributes
    ----------
    has_returned, can_go_on
        As in `Summary`.
    time
        When the task was saved, which identifies the snapshot.
    variables
        A digest of the paths of its values. Tasks that share it would list the same changes.
    written
        The files that its process had overwritten. They do not count as inputs of any task.
    in_flight_at_start, in_flight_at_end
        Messages sent minus messages received, before its first loop and after its last, or None if unknown.
    """

    task: TaskId
    changes: TaskChanges
    has_returned: bool
    can_go_on: bool
    time: int
    variables: object
    written: Sequence[str]
    in_flight_at_start: int | None
    in_flight_at_end: int | None

    @classmethod
    def of(cls, task: TaskId, summary: Summary, changes: TaskChanges) -> TaskFinding:
        """Extract from a task's summary the few fields that are sent to the root."""
        origin = summary.origin
        return cls(
            task=task,
            changes=changes,
            has_returned=summary.has_returned,
            can_go_on=summary.can_go_on,
            time=origin.get("time", -1),
            variables=origin.get("paths"),
            written=origin.get("written", ()),
            in_flight_at_start=origin.get("in_flight_at_start"),
            in_flight_at_end=origin.get("in_flight_at_end"),
        )


def combine(found: Sequence[TaskFinding], config: Config) -> Edit:
    """Return the edit of the whole job, given the findings in the order of the tasks.

    Raises
    ------
    UsageError
        The job had finished, and cannot go on.
    """
    has_finished = all(one.has_returned for one in found)
    if has_finished and not (
        all(one.can_go_on for one in found) and _cancel_out([one.in_flight_at_end for one in found])
    ):
        raise UsageError(
            f"job {config.name!r} has finished, and cannot be extended: to extend it, each task must have run its last "
            "loop to the end, and no message may pass from this loop into the code after it. Start from scratch with "
            "resume='never'"
        )

    outputs = {path for one in found for path in one.written}
    files = _unique(path for one in found for path in one.changes.files if path not in outputs)
    inputs = (
        *(f"{path} has changed" for path in files),
        *_unique(text for one in found for text in one.changes.command),
    )
    is_confirmed = config.resume == "changed"
    is_edited = bool(inputs) or is_confirmed or any(one.changes.has_other_code or one.changes.sources for one in found)

    declares_inputs = ARGUMENTS not in config.inputs
    is_vouched = bool(config.code_version) and has_finished  # the rules for stored jobs have accepted it
    all_tasks_restart = has_finished or not any(one.has_returned for one in found)
    first_of_each_kind = {one.variables: one.task for one in reversed(found)}.values()
    return Edit(
        is_edited=is_edited,
        inputs=() if is_confirmed or declares_inputs or is_vouched else inputs,
        files=files,
        starts_live=is_edited and all_tasks_restart and _cancel_out([one.in_flight_at_start for one in found]),
        listing=tuple(sorted(first_of_each_kind)[:MOST_LISTING]),
        is_extended=has_finished,
        is_forced=is_confirmed,
        environment=_unique(name for one in found for name in one.changes.environment),
    )


def _cancel_out(in_flight: Sequence[int | None]) -> bool:
    """Return whether the tasks together had received as many messages as they had sent."""
    return None not in in_flight and sum(filter(None, in_flight)) == 0


def _unique(texts: Iterable[str]) -> tuple[str, ...]:
    return tuple(dict.fromkeys(texts))
