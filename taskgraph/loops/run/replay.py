"""Replay a restarted function up to the step at which its snapshot was taken.

A running function's variables cannot be created from outside, so a restore calls the function again. The setup code,
and any code between two loops, therefore runs a second time. During this replay, `comm` sends nothing, and returns the
values that it returned the first time. When the function reaches the loop of the snapshot, the loop's state is
restored, and the task is *live*: its calls have real effects again.

This module decides when a task is live. The replay log, with its *marks*, is in `taskgraph.loops.run.trail`.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Mapping
from enum import Enum, auto
from typing import Any

from taskgraph._native.messaging.mailbox import Mailbox
from taskgraph.core.tasks.stored_code import ForeignCode
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.resume.run_edit import Edit
from taskgraph.loops.resume.task_state import TaskState
from taskgraph.loops.run.program import Program
from taskgraph.loops.run.sandbox.kept_files import keep_files, release_files
from taskgraph.loops.run.sandbox.recording import CONTENT, Recording, known_to, record_thread
from taskgraph.loops.run.sandbox.undone_files import allow_files, hide_files, refuse_files
from taskgraph.loops.run.steps import TaskSteps
from taskgraph.loops.run.trail import MOST_BYTES, Trail
from taskgraph.state.objects import random_state
from taskgraph.state.objects.packed import Packed
from taskgraph.state.outputs.program import PROGRAM
from taskgraph.state.saving.pickling import loads


class Phase(Enum):
    """Which effects the calls of the user's function have."""

    ANEW = auto()
    """An edited program's setup code sends and receives, so that new values reach other tasks. It writes nothing."""
    REPLAYING = auto()
    """The function sends and writes nothing, and receives the recorded values."""
    LIVE = auto()
    """All calls have their real effects."""


class ReplayPlace(Enum):
    """The points in the user's function at which the `Phase` may change."""

    FIRST_LOOP = auto()
    LOOP_OF_SNAPSHOT = auto()


_NEXT = {
    (Phase.ANEW, ReplayPlace.FIRST_LOOP): Phase.REPLAYING,
    (Phase.REPLAYING, ReplayPlace.LOOP_OF_SNAPSHOT): Phase.LIVE,
}


class Replay:
    """One run of a task's function. It begins as `Phase.LIVE` if the snapshot has no step to replay up to.

    Parameters
    ----------
    then
        The snapshot. It also shows whether it comes from an earlier run's checkpoint, and how this run differs.
    mailbox
        The task's new mailbox, into which the snapshot's unread values are restored.

    Attributes
    ----------
    is_live
        Whether the phase is `Phase.LIVE`.
    is_from_file
        Whether the snapshot comes from a checkpoint. If so, the program may have been edited, and this run has no
        rolled-back steps.
    trail, recording
        What the next restart will need: the log of values that the function has received, and the recording of the
        files, times and random names that it has seen.
    origin
        The source, command and input files with which the first loop began (`TaskState.origin`).
    num_loops
        How many loops this run of the function has entered.
    """

    def __init__(self, task: TaskId, program: Program, then: TaskState, mailbox: Mailbox) -> None:
        self._task, self._program, self._mailbox = task, program, mailbox
        self.then, self.edit, self.is_from_file = then, then.edit or Edit(), then.is_from_file
        self.is_live = then.next_step is None
        is_anew = not self.is_live and self.is_from_file and self.edit.starts_live
        self.phase = Phase.LIVE if self.is_live else Phase.ANEW if is_anew else Phase.REPLAYING
        if then.mailbox is not None and not is_anew:
            mailbox.restore(then.mailbox, then.balance)
        self.origin = dict(then.origin)
        self.trail = Trail(() if is_anew else then.received, then.marks)
        self.recording = Recording(then.answers or known_to(task, program.answers))
        for path in self.edit.files if self.is_from_file else ():
            self.recording.forget(CONTENT + path)
        self.num_loops = 0
        self._to_replay = deque(() if self.is_live else then.received)
        self._restarted = program.restarted

    def _come_to(self, place: ReplayPlace) -> None:
        self.phase = _NEXT[self.phase, place]
        self.is_live = self.phase is Phase.LIVE

    def begin(self) -> None:
        """Set up the sandbox for the current thread, so that the function sees files as it did the first time."""
        thread, program = threading.get_ident(), self._program
        allow_files(thread)
        record_thread(thread, self.recording)
        if self._restarted:
            program.standard_input.refuse()
        if self._restarted and not self.is_from_file:
            hide_files(thread, self.then.time or program.began, self._restarted)
            # The task restarts from its very beginning, without a snapshot. Its writes are real, but its reads must not
            # see the work of the rolled-back steps.
            if self.is_live:
                refuse_files(thread)
                keep_files(thread, only_reads=True)
        program.answers[self._task] = self.recording
        program.num_runs += 1
        program.restarted = 0
        if not self.is_live:
            keep_files(thread)

    def end(self) -> None:
        """Raise `UsageError` if the function has returned before reaching the loop of the snapshot."""
        if not self.is_live:
            raise UsageError(_ENDED.format(self._task))

    def receive(self) -> Any:
        """Return the next recorded value, in place of receiving one."""
        if not self._to_replay:
            raise self.received_more()
        return loads(self._to_replay.popleft())

    def received_more(self) -> UsageError:
        """Return the error for a replayed function that runs past the end of its replay log."""
        return UsageError(_OTHERWISE.format(self._task, "more"))

    def begin_loop(self, steps: TaskSteps, state: Packed) -> int | None:
        """Enter a loop with its initial `state`, or during a replay restore the loop's saved state.

        Return the first step to run, or None if the loop had already finished and is skipped.
        """
        place, self.num_loops = self.num_loops, self.num_loops + 1
        if place == 0:
            self._check_module_arrays(steps.data_outside)
            self._finish_setup(steps)
        if not self.is_live and place < len(self.trail.marks):
            return self._pass_loop(steps, place)
        mark = steps.mark(state, random_state.take()) if self.is_live else self._arrive(steps)
        if self.trail.steps is None:
            release_files(threading.get_ident())
        else:
            self.trail.steps.ask_only(None)
        self.trail.begin(steps, mark.frozen() if steps.may_be_left or mark.state.nbytes <= MOST_BYTES else None)
        return mark.step

    def _pass_loop(self, steps: TaskSteps, place: int) -> int | None:
        """Restore the loop of mark number `place`, which was entered before the loop of the snapshot.

        Return the step from which it runs again, or None if it had finished and is skipped.
        """
        mark = self.trail.marks[place]
        self._restore(steps, mark)
        if self.is_from_file:  # replace the mark, so that later restarts use one that matches the edited program
            now = mark._replace(state=steps.take().frozen(), start=steps.start, steps=steps.count.steps)
            self.trail.marks[place] = now
        if mark.step is not None:
            self.trail.enter_again(steps, place, len(self.trail.received) - len(self._to_replay))
        return mark.step

    def _arrive(self, steps: TaskSteps) -> Mark:
        """Restore the loop in which the snapshot was taken, and make the task live. Return the loop's mark."""
        then = self.then
        if self._to_replay:
            raise UsageError(_OTHERWISE.format(self._task, "fewer"))
        assert then.next_step is not None
        self._restore(steps, then.next_step)
        if then.directory is not None:
            os.chdir(then.directory)
        self._program.late_imports.restore(self._task, then.imported or ())
        self._come_to(ReplayPlace.LOOP_OF_SNAPSHOT)
        release_files(threading.get_ident())
        if not self.is_from_file:
            refuse_files(threading.get_ident())
        self.then = then.emptied()
        return then.next_step

    def _finish_setup(self, steps: TaskSteps) -> None:
        """Finish the setup code: record the provenance of the first loop in `origin`, if the job has checkpoints.

        If the setup code has really communicated (`Phase.ANEW`), switch to replaying the values that the earlier run
        received after its setup code.
        """
        provenance, then = self._program.provenance, self.then
        if provenance is None or not (self.is_live or self.is_from_file):
            return
        is_replayed = self.phase is Phase.REPLAYING
        in_flight = then.origin.get("in_flight_at_start") if is_replayed else self._mailbox.in_flight
        received = len(self.trail.received) - (len(self._to_replay) if is_replayed else 0)
        self.origin = provenance.describe(self.recording.files)
        self.origin |= {"paths": steps.paths, "in_flight_at_start": in_flight, "received": received}
        if is_replayed and received and self.edit.is_edited:
            self._program.warn_of_old_messages()
        if self.phase is Phase.ANEW:
            self._come_to(ReplayPlace.FIRST_LOOP)
            self._to_replay = deque(then.received[then.origin["received"] :])
            self.trail.received += self._to_replay
            self._mailbox.restore(then.mailbox, then.balance)

    def _check_module_arrays(self, data: Mapping[str, int]) -> None:
        """Raise `UsageError` if a module-level array differs from when a task last entered its first loop here.

        `data` has the current checksums, by path. A difference means that the setup code changes the array, and would
        change it again after every failure.
        """
        before = self._program.data_outside
        for path in before.keys() & data.keys():
            if before[path] != data[path]:
                raise UsageError(
                    f"{path} is changed by the setup code, which is repeated after a failure, and for each "
                    "task of this process: change a copy, or change it before tg.run"
                )
        self._program.data_outside = {**before, **data}

    def _restore(self, steps: TaskSteps, mark: Mark) -> None:
        self._program.libraries.load(self.then.libraries)
        if self.is_from_file:
            _check_program(steps, mark)
        else:
            steps.count.steps = mark.steps
        try:
            changes = steps.restore(mark, self.edit if self.is_from_file else None)
        except ForeignCode:
            raise
        except UsageError as error:
            raise UsageError(f"{error}{_CHANGED if self.is_from_file else ''}") from None
        PROGRAM.connect_restored()
        if self._task in self.edit.listing:
            self._program.list_changes(self._task, changes)
        random_state.restore(mark.random)


def _check_program(steps: TaskSteps, mark: Mark) -> None:
    """Compare a loop with the one in a checkpoint. An unfinished loop may now have more steps.

    Raises
    ------
    UsageError
        The program has changed, and cannot resume from this checkpoint.
    """
    now, step = steps.count.steps, mark.step
    if steps.name != mark.loop:
        raise UsageError(f"the program is at {steps.name}, but the checkpoint was written at {mark.loop}{_CHANGED}")
    if now != mark.steps and (step is None or (now is not None and now < step)):
        at = "over" if step is None else f"at step {step}"
        raise UsageError(
            f"{steps.name} has {now} steps, but in the checkpoint it had {mark.steps} and was {at}{_CHANGED}"
        )


_CHANGED = "; if the program has changed since the checkpoint was written, start it from scratch with resume='never'"
_ENDED = (
    "task {} ended before it reached the loop in which it was saved: the setup code is repeated after a failure, and "
    "must do the same each time, even though the loop's output files now exist"
)
_OTHERWISE = (
    "task {} received {} values before its loop than in the first run: the setup code is repeated after a failure, and "
    "must make the same calls to comm"
)
