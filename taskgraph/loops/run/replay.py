"""The way of a function that starts again, back to the step of its snapshot.

It runs the code before its loop, and between two loops, once more. There `comm` returns what it returned the first
time, and sends nothing. All that decides whether a task does something for real is in this file.
"""

from __future__ import annotations

import os
import threading
from collections import deque
from collections.abc import Callable, Mapping
from enum import Enum, auto
from typing import Any

from taskgraph._native.messaging.mailbox import Mailbox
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
from taskgraph.loops.run.transcript import Transcript
from taskgraph.state import random_state
from taskgraph.state.packed import Packed
from taskgraph.state.pickling import loads

MOST_TRANSCRIPTS = 8
"""A task keeps its transcripts from so many boundaries. After the loss of a host it may return to an earlier one."""


class Phase(Enum):
    """What the calls of a function do."""

    ANEW = auto()
    """It sends and receives for real, so that an edit reaches other tasks. It writes nothing again."""
    REPLAYING = auto()
    """It sends and writes nothing, and receives what it received the first time."""
    LIVE = auto()
    """All is for real."""


class ReplayPlace(Enum):
    """Where the phase may change."""

    FIRST_LOOP = auto()
    LOOP_OF_SNAPSHOT = auto()


_NEXT = {
    (Phase.ANEW, ReplayPlace.FIRST_LOOP): Phase.REPLAYING,
    (Phase.REPLAYING, ReplayPlace.LOOP_OF_SNAPSHOT): Phase.LIVE,
}


class Replay:
    """One run of the function of a task. It begins as `Phase.LIVE` if no snapshot has a step to go back to.

    Parameters
    ----------
    then
        The snapshot. It also says whether an earlier run of the job has written it, and how this run differs.
    mailbox
        The new mailbox of the task. It gets the values of the snapshot.

    Attributes
    ----------
    is_live
        Whether the phase is `Phase.LIVE`.
    is_from_file
        Whether the snapshot comes from a checkpoint. Then the program may have changed, and no step was undone.
    trail, recording
        What the function has received, and what it has found in files, for the next restart.
    transcript
        What it has done since the last boundary, or None.
    origin
        What its first loop was started from (`TaskState.origin`).
    num_loops
        How many loops it has begun.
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
        self.transcript: Transcript | None = None
        self.num_loops = 0
        self._transcripts = program.transcripts.setdefault(task, {})
        self._again = deque(() if self.is_live else then.received)
        self._restarted = program.restarted

    def _come_to(self, place: ReplayPlace) -> None:
        self.phase = _NEXT[self.phase, place]
        self.is_live = self.phase is Phase.LIVE

    def begin(self) -> None:
        """Let this thread, in which the function is about to start, find the files that it found the first time."""
        thread, program = threading.get_ident(), self._program
        allow_files(thread)
        record_thread(thread, self.recording)
        if self._restarted:
            program.standard_input.refuse()
        if self._restarted and not self.is_from_file:
            hide_files(thread, self.then.time or program.began, self._restarted)
            if self.is_live:  # no snapshot says what it has found
                refuse_files(thread)
                keep_files(thread, only_reads=True)
        program.answers[self._task] = self.recording
        program.num_runs += 1
        program.restarted = 0
        if self.is_live:
            self.begin_transcript(0)
        else:
            keep_files(thread)

    def end(self) -> None:
        """Raise `UsageError` if the function has returned before it was back."""
        if not self.is_live:
            raise UsageError(_ENDED.format(self._task))

    def receive(self) -> Any:
        """Return the next value that the function has received the first time."""
        if not self._again:
            raise self.received_more()
        return loads(self._again.popleft())

    def received_more(self) -> UsageError:
        """Return the error for a function that has missed the way."""
        return UsageError(_OTHERWISE.format(self._task, "more"))

    def begin_loop(self, steps: TaskSteps, state: Packed) -> int | None:
        """Enter a loop with its first state, or restore a later one. Return its first step, or None if it is over."""
        place, self.num_loops = self.num_loops, self.num_loops + 1
        if place == 0:
            self._look_at_data_outside(steps.data_outside)
            self._end_start(steps)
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
        """Restore a loop on the way. It is over, or runs its last steps again."""
        mark = self.trail.marks[place]
        self._restore(steps, mark)
        if self.is_from_file:  # the next restart shall find what fits the program as it is now
            now = mark._replace(state=steps.take().frozen(), start=steps.start, steps=steps.count.steps)
            self.trail.marks[place] = now
        if mark.step is not None:
            self.trail.enter_again(steps, place, len(self.trail.received) - len(self._again))
        return mark.step

    def _arrive(self, steps: TaskSteps) -> Mark:
        """Restore the loop in which the snapshot was taken."""
        then = self.then
        if self._again:
            raise UsageError(_OTHERWISE.format(self._task, "fewer"))
        assert then.next_step is not None
        self._restore(steps, then.next_step)
        if then.directory is not None:
            os.chdir(then.directory)
        self._program.late_imports.restore(self._task, then.imported or ())
        self._come_to(ReplayPlace.LOOP_OF_SNAPSHOT)
        self.begin_transcript(then.time)
        release_files(threading.get_ident())
        if not self.is_from_file:
            refuse_files(threading.get_ident())
        self.then = then.emptied()
        return then.next_step

    def _end_start(self, steps: TaskSteps) -> None:
        """Note where the first loop comes from. If the task has communicated anew, go on with what it had received."""
        provenance, then = self._program.provenance, self.then
        if provenance is None or not (self.is_live or self.is_from_file):
            return
        is_replayed = self.phase is Phase.REPLAYING
        in_flight = then.origin.get("in_flight_at_start") if is_replayed else self._mailbox.in_flight
        received = len(self.trail.received) - (len(self._again) if is_replayed else 0)
        self.origin = provenance.describe(self.recording.files)
        self.origin |= {"paths": steps.paths, "in_flight_at_start": in_flight, "received": received}
        if is_replayed and received and self.edit.is_edited:
            self._program.warn_of_old_messages()
        if self.phase is Phase.ANEW:
            self._come_to(ReplayPlace.FIRST_LOOP)
            self._again = deque(then.received[then.origin["received"] :])
            self.trail.received += self._again
            self._mailbox.restore(then.mailbox, then.balance)

    def _look_at_data_outside(self, data: Mapping[str, int]) -> None:
        """Raise `UsageError` if arrays at module level are not the same at each start of the first loop.

        Then the setup code changes them, and does so again after a failure.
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
        except UsageError as error:
            raise UsageError(f"{error}{_CHANGED if self.is_from_file else ''}") from None
        if self._task in self.edit.listing:
            self._program.list_changes(self._task, changes)
        random_state.restore(mark.random)

    def begin_transcript(self, boundary: int) -> None:
        """Note what the task does from a boundary on, given by its time. Compare it if the task has been there."""
        self.transcript = self._transcripts.setdefault(boundary, Transcript())
        self.transcript.rewind()
        if len(self._transcripts) > MOST_TRANSCRIPTS:
            del self._transcripts[next(iter(self._transcripts))]

    def end_transcript(self, boundary: int, variables: Callable[[], Mapping[str, object]]) -> None:
        """Add the variables before a step to the transcript, if the steps from its boundary on run again."""
        if self.transcript is not None and self.transcript is self._transcripts.get(boundary):
            self.transcript.stop_before_step(variables)


def _check_program(steps: TaskSteps, mark: Mark) -> None:
    """Compare a loop with the one in a checkpoint. An unfinished loop may now have more steps.

    Raises
    ------
    UsageError
        The program has changed, and cannot go on from this checkpoint.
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
