"""The iterator behind ``comm.steps``, which counts the steps, and captures and restores a loop's state between them.

The iterator is taskgraph's only hook into the user's loop: it gets control before each step, and is deleted when the
loop is left. Most steps begin in the compiled base class `StepIterator`, and never reach this module. See
`taskgraph.loops.run.trail` for *marks*, the saved states from which a restarted function is replayed.
"""

from __future__ import annotations

import types
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Protocol

from taskgraph import trace
from taskgraph._native.messaging.steps import Count, StepIterator
from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.config import Inputs
from taskgraph.core.checkpoints.inputs import differences
from taskgraph.core.snapshots.samples import Sample
from taskgraph.errors import UsageError
from taskgraph.garbage import without_collections
from taskgraph.ids import TaskId
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.resume.run_edit import Edit
from taskgraph.loops.run.other_arguments import with_new_values
from taskgraph.loops.run.process.ranks import look_for_ranks
from taskgraph.loops.run.program import Program
from taskgraph.loops.run.sandbox.executors import wait_for_calls
from taskgraph.loops.run.sandbox.recording import has_repeated_time
from taskgraph.loops.run.variables import TaskVariables
from taskgraph.state.comparing.clocks import Time, stale
from taskgraph.state.comparing.excerpts import Excerpts
from taskgraph.state.cpython import flow
from taskgraph.state.finding.walk import Refused, SharedByTasks, Unkeepable
from taskgraph.state.objects import random_state
from taskgraph.state.objects.packed import Packed
from taskgraph.state.repeats.samples import sample_of
from taskgraph.state.saving.edits import Merge, Start, is_after_upgrade
from taskgraph.state.saving.other_python import naming_pythons, with_pythons
from taskgraph.state.saving.snapshot import Growth
from taskgraph.texts import shown


class Looping(Protocol):
    """The task that runs the loop."""

    id: TaskId

    @property
    def steps_before(self) -> int:
        """The number of steps before the current one, summed over all outermost loops. Nested loops do not count."""

    @property
    def innermost(self) -> TaskSteps | None:
        """The innermost running loop, or None."""

    @property
    def replays_own_snapshot(self) -> bool:
        """Whether the function is being replayed up to a snapshot of this run, as opposed to a checkpoint."""

    def begin_loop(self, steps: TaskSteps, state: Packed) -> int | None:
        """Enter a loop whose initial state is `state`. Return its first step, or None if a replay skips the loop."""

    def at_step(self) -> None:
        """Stop before a step, if a boundary is due."""

    def end_loop(self, steps: TaskSteps, state: Packed | UsageError) -> None:
        """Leave a loop after its last step. `state` is its final state, or the error that prevents saving it."""

    @property
    def arguments(self) -> Inputs | None:
        """The arguments of the program, or None if it writes no checkpoints."""

    @property
    def is_alone(self) -> bool:
        """Whether no other task runs in this process."""

    def forbid_restart(self, error: UsageError) -> None:
        """Continue, but take no more snapshots. If this process has to restart a task, end the job with `error`."""

    def fail(self, error: UsageError) -> None:
        """Arrange for `error` to be raised when the function returns."""

    def leave_loop(self) -> None:
        """Leave a loop by a jump that does not lead to the code right after it, such as a return or an exception."""


class TaskSteps(StepIterator):
    """The iterator of a loop over ``comm.steps(n)``.

    Only the ``for`` statement holds a reference to the iterator, so `__del__` runs as soon as the loop is left.

    Parameters
    ----------
    name
        Identifies the loop among the loops of its function.
    count
        The current step, the number of steps, and the loop's label for messages.
    frame
        The frame of the function that contains the loop.
    program
        The function that the job runs, and its state outside the function.

    Attributes
    ----------
    first
        The number of the first step.
    start, paths
        The encoded description of the loop's initial state (`taskgraph.state.saving.edits.Start`), and a checksum of
        the paths of its values.
    around
        The variables of the ordinary ``for`` loops that enclose this one, as they were when it began. Only numbers and
        text are included.
    may_be_left
        Whether the loop can be left by a jump that does not lead to the code right after it, such as a return or a
        caught exception. A replay cannot skip a loop that was left in this way.
    """

    def __init__(self, task: Looping, name: str, count: Count, frame: types.FrameType, program: Program) -> None:
        super().__init__(count)
        self._task = task
        self._program = program
        self.first = count.step
        self._line = frame.f_lineno
        self.name = name
        self._frame = frame
        self._at = 0
        self._state: TaskVariables | None = None
        self._is_over = False
        self._was_kept = False
        self._is_outermost = task.innermost is None
        self.start, self.paths = b"", 0
        self.around: dict[str, object] = {}
        self.may_be_left = False

    def begin_step(self) -> int:
        """Begin the next step, and return its number. Raises StopIteration at the end of the loop."""
        count = self.count
        if self._state is None:
            try:
                first = self._begin()
            except BaseException:
                self.abandon()
                raise
            if first is None:
                self._is_over = True
                raise StopIteration
            count.step = first
        else:
            count.step += 1
            if count.steps is None or count.step < count.steps:
                self._task.at_step()
        if count.steps is not None and count.step >= count.steps:
            self._end()
            raise StopIteration
        if trace.hook is not None:
            trace.hook("state", self)
            trace.hook("step", (count.step, self._task.steps_before))
            trace.hook("compute.begin", "step")
        self._let_go()
        return count.step

    def _let_go(self) -> None:
        if self._state is not None:
            self._state.let_go()

    def _begin(self) -> int | None:
        self._at = self._frame.f_lasti
        names = flow.variables_of_loops(self._frame.f_code, self._at)
        values = {name: self._frame.f_locals.get(name) for name in names}
        self.around = {name: one for name, one in values.items() if checksum_of_atoms((one,))}
        with self._refusals(), without_collections():
            outer = self._task.innermost
            self._state = TaskVariables(
                self._frame,
                self._program.function,
                self._task,
                self._program.private,
                None if outer is None else outer._state,
            )
            outside = self._state.outside
            self._program.functions |= outside.functions
            look_for_ranks(outside.functions, outside.assigned, self._program.private)
            # Capture the state, so that an object that cannot be saved is refused before the first step. A replay after
            # a failure skips this, since it restores the state from a mark.
            state = Packed() if self._task.replays_own_snapshot else self._state.take(is_alone=self._task.is_alone)
            if self._task.arguments is not None and not self._task.replays_own_snapshot:
                start = Start.of(self._task.arguments, self._state)
                self.start, self.paths = start.encode(), checksum_of_atoms(list(start.values or ()))
        self._program.warn_of_unseen(self._state.outside.unseen())
        self.may_be_left = flow.may_be_left_otherwise(self._frame.f_code, self._at) or any(
            flow.may_catch(caller.f_code, caller.f_lasti) for caller in self._state.callers
        )
        return self._task.begin_loop(self, state)

    def __del__(self) -> None:
        if self._state is not None and not self._is_over:  # the loop was left by break, return or an exception
            if flow.is_left_as_at_its_end(self._frame.f_code, self._at, self._frame.f_lasti):
                self._end()
            else:
                self._leave()
                self._task.leave_loop()

    def abandon(self) -> None:
        """Make `__del__` do nothing, because the function is being discarded or the loop could not begin."""
        self._is_over = True

    def _end(self) -> None:
        self._leave()
        trace.reached("state", self)
        try:
            state: Packed | UsageError = self.take(is_readable=self._is_outermost)
        except UsageError as error:  # raised only if another loop follows, whose replay would need this state
            state = error
        self._task.end_loop(self, state)

    def _leave(self) -> None:
        self._is_over = True
        assert self._state is not None
        error = self.change_outside()
        if error is not None and self._was_kept and self._task.is_alone:
            self._task.forbid_restart(error)
        elif error is not None:  # Python would ignore the error if `__del__` raised it
            self._task.fail(error)
        if (error := self._kept_alive()) is not None:
            self._task.fail(error)

    def _kept_alive(self) -> UsageError | None:
        if self._state is None or (path := self._state.kept_alive()) is None:
            return None
        why = (
            "dropped by the function, but stays alive because each task starts from it, so its weak references and its "
            "finalizer would not see it end: create it inside the function that has the loop"
        )
        return self._refusal(Unkeepable(path, why))

    def growth(self) -> Growth:
        """Return how many bytes the first step is expected to add to the state."""
        assert self._state is not None
        return self._state.growth()

    @property
    def data_outside(self) -> dict[str, int]:
        """Checksums of the arrays, tensors and tables outside of the function, at the start of the loop."""
        assert self._state is not None
        return self._state.outside.data()

    def change_outside(self) -> UsageError | None:
        """Return an error if the loop has changed an object outside the function that cannot be saved, else None."""
        try:
            if self._state is not None:
                self._state.outside.look_for_changes()
        except Unkeepable as error:
            return self._refusal(error)
        return None

    def take(self, *, is_readable: bool = False) -> Packed:
        """Capture the current state. Its arrays are not copied, so they change when the program continues.

        With `is_readable`, a job with checkpoints also gets the table of values by path that `load_checkpoint` reads.
        """
        assert self._state is not None
        with self._refusals():
            is_readable = is_readable and self._task.arguments is not None
            return self._state.take(is_alone=self._task.is_alone, is_readable=is_readable)

    def take_at_boundary(self) -> Packed | UsageError:
        """Capture the state for a boundary. If it cannot be saved, return the error, or raise it in a new loop.

        The error is raised until the state has been saved once after a step. Later it is only returned, because a
        program should not end after hours over an object that it has just created. A change to an object that several
        tasks of this process share is always raised.
        """
        if (kept_alive := self._kept_alive()) is not None:
            raise kept_alive
        try:
            state = self.take(is_readable=True)
        except UsageError as error:
            is_outside = isinstance(error.__context__, SharedByTasks)
            if not self._was_kept or (is_outside and not self._task.is_alone):
                raise
            if is_outside:
                self._task.forbid_restart(error)
            return error
        if not self._was_kept and self._state is not None:  # a step may have called a cached function
            self._program.warn_of_unseen(self._state.outside.unseen())
        # A success before the first step proves little, because the loop has not created any objects yet.
        self._was_kept = self._was_kept or self.count.step > self.first
        return state

    def sizes(self) -> dict[str, int]:
        """Return the bytes of each variable."""
        assert self._state is not None
        return self._state.sizes()

    def begins_with_receive(self, frame: types.FrameType) -> bool:
        """Return whether `frame` is the loop's frame, and is in a receive that is the first action of the step."""
        return frame is self._frame and flow.begins_with_receive(frame.f_code, self._at, frame.f_lasti)

    def take_within_step(self) -> Packed:
        """Capture the state as of the start of the current step, which has done nothing but begin a receive."""
        assert self._state is not None
        self._state.is_within_step = True
        try:
            return self.take(is_readable=True)
        finally:
            self._state.is_within_step = False
            self._let_go()

    def excerpts(self) -> Excerpts:
        """Return some numbers of each value of the state."""
        assert self._state is not None
        wait_for_calls()
        return self._state.excerpts()

    def place(self) -> tuple[TaskId, str]:
        """Return the task, and the step that comes next, for ``taskgraph check``."""
        where = f"step {self.count.step}" + (f" of {self.count.label}" if self.count.label else "")
        if self._task.steps_before != self.count.step or not self._is_outermost:
            where += f" (line {self._line}, after {self._task.steps_before} outer steps)"
        return self._task.id, f"{where}, the end" if self._is_over else where

    def samples(self) -> Mapping[str, Sample]:
        """Return each value of the state by its path."""
        assert self._state is not None
        wait_for_calls()
        entries = self._state.entries()
        return {path: sample_of(path, entries) for path in entries}

    def copy(self) -> int:
        """Copy the state, and return its size in bytes."""
        return self.take(is_readable=True).frozen().nbytes

    def listing(self) -> str:
        """Return a table of the objects that the loop saves, for the option `list_state`."""
        assert self._state is not None
        return f"the loop over comm.steps in line {self._line} keeps, for each task:\n{self._state.listing()}"

    def mark(self, state: Packed, random: random_state.States, *, is_over: bool = False) -> Mark:
        """Return the mark of this loop, with its state before the current step or after the last one."""
        return Mark(
            None if is_over else self.count.step, self.count.steps, state, random, self.name, self.start, self.around
        )

    def restore(self, mark: Mark, edit: Edit | None) -> str:
        """Restore the state in `mark`. Return a report of the values that an edit has changed, or an empty string.

        Parameters
        ----------
        edit
            How this run differs from the one that wrote the checkpoint. None if the mark is not from a checkpoint.
        """
        assert self._state is not None
        if self.around != mark.around and edit is None:
            then, now = (
                [f"{name} = {shown(repr(one))}" for name, one in way.items()] for way in (mark.around, self.around)
            )
            raise UsageError(
                f"the program reaches {self.name} with {', '.join(now)}, but in the first run with {', '.join(then)}: "
                "the setup code is repeated after a failure, and must not depend on what the program writes "
                "to a database or a large file. Use comm.steps for the loop around this one"
            )
        self._was_kept = True
        with self._refusals():
            if edit is None:
                self._state.restore(mark.state, needs_all=False)
                self.start = mark.start
                return ""
            old, fresh = Start.decode(mark.start), _values_of(self._state)
            fresh = {path: one for path, one in fresh.items() if old.values is None or path in old.values}
            owner = f"the loop over comm.steps in line {self._line}"
            with naming_pythons(owner, is_from_file=True, is_edited=edit.is_edited):
                report = self._resume(self._state, mark, old, edit)
        self._program.warn_of_times(stale(old.times, fresh, _values_of(self._state), is_repeated=has_repeated_time()))
        return report

    def _resume(self, state: TaskVariables, mark: Mark, old: Start, edit: Edit) -> str:
        """Restore a mark from a checkpoint, merged with any changed initial values. Return a report of the changes."""
        arguments = Start.decode(self.start).arguments
        if old.values is None:
            with with_new_values(state, old, arguments):
                state.restore(mark.state, needs_all=mark.step is not None)
            return ""
        is_edited = edit.is_edited or (edit.is_extended and differences(old.arguments, arguments))
        may_differ = is_edited or edit.environment or is_after_upgrade()
        merge = Merge(state, old, takes_stamps=edit.is_forced) if may_differ else None
        has_news = is_edited or (merge is not None and merge.keep_only_renewed(edit.environment))
        if not merge:
            state.restore(mark.state, needs_all=mark.step is not None)
            return ""
        report = merge.restore(mark.state, may_rename=edit.is_forced)
        return report if has_news else ""

    @contextmanager
    def _refusals(self) -> Iterator[None]:
        """Convert `Unkeepable` into a `UsageError` that names the line of the loop."""
        try:
            yield
        except Unkeepable as error:
            raise self._refusal(error) from None

    def _refusal(self, error: Unkeepable) -> UsageError:
        text = with_pythons(str(error)) if isinstance(error, Refused) else error
        return UsageError(f"the loop over comm.steps in line {self._line}: {text}")


def _values_of(state: TaskVariables) -> dict[str, object]:
    """Return the values of a state that could be timestamps (numbers, dates and times), by path."""
    return {path: one.slot.value for path, one in state.entries().items() if isinstance(one.slot.value, Time)}
