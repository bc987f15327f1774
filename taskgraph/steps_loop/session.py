"""The protection of this process, from its first loop over `taskgraph.steps` to its exit."""

from __future__ import annotations

import logging
import math
import os
import sys
import time
import traceback
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, Protocol

from taskgraph._native.steps import Count
from taskgraph.checkpoints.relative_place import with_absolute_place
from taskgraph.checkpoints.schedule import LIMIT_S
from taskgraph.checkpoints.store import CheckpointStore
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId
from taskgraph.notices import say
from taskgraph.outputs.files import OutputFiles
from taskgraph.outputs.relocation import with_moved_files
from taskgraph.protocol.checkpoint_requests import Requests
from taskgraph.protocol.checkpoints import Manifest, template_of
from taskgraph.protocol.ending import Ending
from taskgraph.protocol.pacing import LossLimit, Pace
from taskgraph.protocol.pulse import JobPosition
from taskgraph.protocol.stopping import NO_STEP
from taskgraph.rank.exit import exit_without_mpi, status_of_program
from taskgraph.record.activity import counts_as
from taskgraph.resume.divergence import Habits
from taskgraph.resume.marks import Mark
from taskgraph.resume.outline import read_outline
from taskgraph.resume.provenance import Edit, Provenance
from taskgraph.resume.task_state import TaskState, from_snapshot, to_snapshot
from taskgraph.snapshots.hooks import JoinedRanks, ProgramHooks
from taskgraph.state import directories, large_state, seeds
from taskgraph.state.excerpts import Excerpts
from taskgraph.state.gaps import Gap, note_gap
from taskgraph.state.packed import Large, Places
from taskgraph.steps_loop.checking import CheckedRank
from taskgraph.steps_loop.counters import Counter, in_nested_loops, names_of
from taskgraph.steps_loop.engine import Backup, Engine, JobOver
from taskgraph.steps_loop.failure import ProgramFailed, fail
from taskgraph.steps_loop.job import StepsJob
from taskgraph.steps_loop.meetings import AllRanks, Meetings, meet_after_job
from taskgraph.steps_loop.repeated_step import RepeatedStep
from taskgraph.steps_loop.signals import Heard, OwnHandlers
from taskgraph.steps_loop.stride import Stride
from taskgraph.steps_loop.verdict import Protection
from taskgraph.steps_loop.watched import WatchedProgram
from taskgraph.system.host_directory import HostDir
from taskgraph.system.rank_status import RankStatusTable
from taskgraph.system.supervised import SupervisedAttempt
from taskgraph.tasks.framework import LARGE_STATE, Stored

if TYPE_CHECKING:
    from taskgraph.steps_loop.other_ranks.way_back import OtherRanks

FOR_GOOD = 3
"""After so many boundaries in a row that could not be taken, a job is not protected."""
MOST_POSITIONS = 1000

log = logging.getLogger(__name__)


class RunningLoop(Protocol):
    """A loop that runs."""

    count: Count
    counter: Counter
    is_nest: bool

    def gaps_of(self, error: UsageError) -> list[Gap]:
        """Return why its boundaries are put off, given the error of the last one."""


class Session:
    """The job of this process, and the way from the start of the program to its current step.

    Attributes
    ----------
    job, files, meetings
        The job, the files that the program writes, and its meetings with other ranks.
    loops
        The loops that run, the outermost one first.
    plain, plain_steps
        Where the loops are that run within a step too short to save them, and how many steps such loops have begun.
    spent_s
        The time for the state since the last boundary, outside of boundaries.
    marks
        A mark for each loop on the way. None: after a failure this loop runs again from its start.
    saved
        The state to resume from, until the program has reached its step. Then None.
    has_resumed
        Whether there was such a state.
    edit
        How this run differs from the one that wrote this state to a checkpoint. None: it comes from no checkpoint.
    other_ranks
        Converts that state if another number of ranks has written it. Else None.
    has_drawn
        Whether the code before the first loop may have drawn from a generator of the process that has no seed.
    strides
        For each loop within others: the number of its steps between two meetings, and how many of them are left.
    steps_before
        The number of steps that the outermost loops have done.
    last
        How far the last outermost loop has come.
    refusal
        Why the state at the end of the last loop cannot be kept. A further loop needs it.
    stale
        The values that the code before a loop has made differently than the first time.
    watched
        What the sampler knows of the program.
    verdict, handlers
        Whether the job is protected, and the program's own handlers of signals.
    repeated
        Compares the first step after a failure with its first run.
    """

    def __init__(self, job: StepsJob, function: types.FunctionType, files: OutputFiles) -> None:
        self.job, self.files = job, files
        self.loops: list[RunningLoop] = []
        self.plain: list[Counter] = []
        self.plain_steps = 0
        self.spent_s = 0.0
        self.marks: list[Mark | None] = []
        self.saved: TaskState | None = None
        self.has_resumed = False
        self.edit: Edit | None = None
        self.other_ranks: OtherRanks | None = None
        self._of_other_ranks: Manifest | None = None
        self.has_drawn = job.config.checkpoint is not None and seeds.has_drawn_unseeded()
        self.strides: dict[object, Stride] = {}
        self.steps_before = 0
        self.refusal: UsageError | None = None
        self.stale: list[str] = []
        self.watched = WatchedProgram()
        self._engine = _Watched(job.start, self._save, self._load, lambda: self._shared_parts)
        self._engine.session = self
        self.meetings = Meetings(self._engine)
        self.verdict = Protection(self.meetings, is_strict=bool(job.config.strict))
        self.repeated = RepeatedStep(self.meetings, SupervisedAttempt.of(job.config.supervised))
        self.watched.gaps = self.verdict.brief
        self.handlers = OwnHandlers(job.config.stop_timeout_s)
        self._checkpoints: Requests | None = None
        self._checked: CheckedRank | None = None
        self._heard = Heard.NOTHING
        self._failures = 0
        self._first_boundary: Epoch = 0
        self._provenance = (
            None if job.config.checkpoint is None else Provenance(function, (), job.config, files.written_by_steps)
        )
        self._origin: dict[str, Any] = {}
        self._state = TaskState((None, None, None))
        self._at_end: TaskState | None = None
        self._places = Places()
        self._shared_parts: list[int] = []
        self._positions: dict[Epoch, tuple[int, str]] = {}
        self.last = Count()
        self._pid = os.getpid()  # a worker of a loader is forked, and runs the same exit handlers
        self._has_calls = self._uses_calls = False
        self._pace = Pace(first=1, recent=3)
        self._boundary_at = 0.0
        self._is_urgent = True
        self.loss_limit = LossLimit(None, has_backups=False)
        self._warned_of: set[str] = set()
        job.set_task_builder(lambda task: self._engine if task == self.meetings.rank else Backup())
        job.position = self._position
        resumes = None if self._provenance is None else self._provenance.compare
        job.hooks = ProgramHooks(
            other_ranks=self._note_other_ranks,
            resumes=resumes,
            joined=self._join,
            with_checkpoints=self._use,
            locate=self._locate,
            steps_at=self._steps_at,
            watched=self.watched,
        )

    # ---- for the loops ----

    def start(self) -> None:
        """Start the job, and find the state to resume from."""
        if self._provenance is not None:
            self._origin = self._provenance.describe(()) | {"in_flight_at_start": 0}
        with self._in_engine(may_call=True):
            self._engine.next_epoch()
        self.files.start(self._meet_for_files, resumes=self.saved is not None, is_first_rank=self.meetings.rank == 0)
        config = self.job.config
        if self.saved is not None and self.edit is not None and self.edit.of_other_ranks is not None:
            from taskgraph.steps_loop.other_ranks.way_back import OtherRanks  # few launches need these modules

            self.other_ranks = OtherRanks(with_absolute_place(config), self.edit, self.meetings, self.job.rules)
            with self.converting() as other_ranks:
                other_ranks.refuse_other_case()
        self.loss_limit = LossLimit(config.max_lost_s, has_backups=config.backups > 0 and self._has_hosts)
        self._first_boundary = self._engine.epoch + (self.saved is None)
        if config.check_plan is not None:
            self._checked = CheckedRank(config.check_plan, self._engine, self.meetings)

    def claim(self, nbytes: int, shared: int) -> None:
        """End the job unless this host has room for the snapshots of a state, of whose bytes so many are shared."""
        engine, config, hosts = self._engine, self.job.config, len(set(self._engine.ctx.messenger.hosts))
        with self._in_engine():
            engine.call(partial(large_state.claim, engine.memory, nbytes - shared, config, hosts))
            engine.call(partial(large_state.claim_shared, engine.shared_memory, shared, config, hosts))

    def frozen_at_end(self, mark: Mark, *, is_saved: bool) -> Mark:
        """Return a copy of the mark of an outermost loop that has ended."""
        memory, shared = self._engine.memory, self._engine.shared_memory
        return mark._replace(state=large_state.frozen_at_end(mark.state, memory, shared, is_saved=is_saved))

    def meet_at_start(self, place: str, nbytes: int) -> float:
        """Wait for all ranks at the start of a loop. Return the size of the largest of their states."""
        with self._in_engine():
            largest, has_news = self.meetings.meet(place, nbytes, self.verdict.has_news)
            if has_news:
                self.verdict.share()
        if self._checkpoints is not None:
            self.handlers.install()
        return largest

    def meet(
        self,
        place: str,
        took_s: float,
        *,
        needs_boundary: bool = False,
        is_last: bool = False,
        pays_for_inner: bool = False,
    ) -> tuple[float, bool, bool]:
        """Wait for all ranks. Return their longest time, whether they take a boundary now, and `pays_for_inner` of any.

        `is_last` says that an outermost loop has made all its steps.
        """
        pays = self.job.config.check is None and time.monotonic() - self._boundary_at >= self._due_s
        pays = pays and not any(one and one.is_coming for one in (self._engine.memory, self._engine.shared_memory))
        is_needed = needs_boundary or self._engine.ctx.messenger.needs_boundary() or self._wants_checkpoint
        handlers = self.handlers
        if self._checkpoints is not None:
            handlers.install()
        heard, handlers.heard = handlers.heard, Heard.NOTHING
        is_paused = handlers.has_left if is_last else handlers.is_paused
        saves_inner = pays_for_inner or self._uses_calls or self.job.config.check is not None
        with self._in_engine():
            took_s, is_needed_anywhere, is_early, has_news, most_heard, is_paused_anywhere, inner = self.meetings.meet(
                place, took_s, is_needed, not pays, self.verdict.has_news, heard, is_paused, saves_inner
            )
            if has_news:
                self.verdict.share()
        self._heard = Heard(int(most_heard))
        if is_paused_anywhere or self._heard is Heard.HANDLED:
            if self._heard:
                self._deliver()
            return took_s, False, bool(inner)
        self._is_urgent = bool(is_needed_anywhere or self._heard) or took_s >= large_state.LONG_STEP_S
        return took_s, bool(is_needed_anywhere or self._heard or not is_early), bool(inner)

    def _deliver(self) -> None:
        self._heard = Heard.NOTHING
        self.handlers.deliver()

    @property
    def _wants_checkpoint(self) -> bool:
        """Whether the step that comes next is one that shall be written."""
        if self._checked is not None:
            return self._checked.wants_checkpoint
        every, step = self.job.checkpoint_steps, self._count.step
        return every is not None and len(self.loops) == 1 and step > 0 and step % every == 0

    @property
    def _due_s(self) -> float:
        return min(self._pace.due_s, self.loss_limit.due_s)

    @property
    def has_calls(self) -> bool:
        """Whether a call of this rank may still wait for its commit."""
        return self._has_calls

    @counts_as("saving")
    def take_boundary(self, take: Callable[[], Mark], *, is_end: bool = False) -> Mark | None:
        """Save the program, unless a rank cannot. All ranks call this.

        Parameters
        ----------
        take
            Returns the mark of the current loop, or raises UsageError.
        is_end
            Whether the loop has ended. Then all calls that wait for a commit are made.

        Returns
        -------
        Mark or None
            What was saved, if no call has been made since.
        """
        try:
            return self._take_boundary(take, is_end=is_end)
        finally:
            if self._heard and not self.is_over:
                self._deliver()

    def _take_boundary(self, take: Callable[[], Mark], *, is_end: bool) -> Mark | None:
        began, state, saved = time.monotonic(), None, None
        try:
            try:
                self.files.flush()
            finally:
                mark = take()  # other ranks may wait in a collective adapter
            state = self._state_at(mark)
        except UsageError as error:
            self.warn_once("put off", f"rank {self.meetings.rank} cannot be saved now, and tries again later: {error}")
            for gap in self.loops[-1].gaps_of(error) if self._failures + 1 >= FOR_GOOD else ():
                note_gap(gap)
        with self._in_engine():
            is_ready = state is None or self._is_ready(state)
            is_put_off = not (is_ready or self._is_urgent or is_end)
            has_failed, has_calls, is_put_off_anywhere, has_news, latest = self.meetings.meet(
                "at a boundary", state is None, self._has_calls, is_put_off, self.verdict.has_news, self.files.clock()
            )
            if has_news:
                self.verdict.share()
            self._failures = self._failures + 1 if has_failed else 0
            if is_put_off_anywhere:  # until the next meeting, while the memory comes
                return None
            if state is not None and not has_failed:
                self.verdict.saved()
                self._state = state._replace(
                    gaps=self.verdict.lossy, outputs=self.files.advance(self._engine.epoch + 1, int(latest))
                )
                self._next_epoch(is_written=bool(self._heard) or (self._wants_checkpoint and not is_end))
                if is_end and has_calls and self._has_hosts:  # its commit says that the backups have the last snapshot
                    self._next_epoch()
                self.repeated.saved(state.time if self._has_worked and not is_end else None)
                self._has_calls = self._has_calls and not is_end
                self._state, saved = state.emptied(), None if has_calls else state.next_step
        cost_s = time.monotonic() - began + self.files.spent_s() + self.repeated.spent_s()
        self._note_cost(cost_s, is_warm=is_ready and state is not None and state.nbytes > LARGE_STATE)
        return saved

    def _is_ready(self, state: TaskState) -> bool:
        engine, shared = self._engine, state.shared_bytes
        has_own = engine.call(lambda: large_state.is_ready(engine.memory, state.nbytes - shared))
        return large_state.is_ready(engine.shared_memory, shared) and has_own

    def _note_cost(self, cost_s: float, *, is_warm: bool) -> None:
        now = time.monotonic()
        news = self._boundary_at and self.loss_limit.note(self._due_s, now - self._boundary_at, cost_s)
        if news and self.meetings.rank == 0:
            say(news)
        self._boundary_at = now
        # What else was spent at most doubles the time to the next boundary, since more of it accrues in that time.
        spent_s, self.spent_s = min(self.spent_s, cost_s), 0.0
        self._pace.note(cost_s + spent_s, is_warm=is_warm, has_hosts=self._has_hosts)
        self.watched.last_boundary = self.watched.last_boundary[0] + 1, cost_s

    def _next_epoch(self, *, is_written: bool = False) -> None:
        self._positions[self._engine.epoch + 1] = self._count.step, self._where() if self._has_worked else NO_STEP
        if len(self._positions) > MOST_POSITIONS:
            del self._positions[next(iter(self._positions))]
        if is_written and self._checkpoints is not None:
            self._checkpoints.ask(self._engine.epoch + 1, goes_on=bool(self._heard))
        self._engine.next_epoch()
        self.meetings.meet("behind a boundary")  # at a stop no rank may enter a step, and wait there for the others
        if self._engine.epoch == 1 and (attempt := SupervisedAttempt.of(self.job.config.supervised)) is not None:
            attempt.saved()
        if is_written and self._checked is not None and self._checkpoints is not None:
            self._checked.keep(self._engine.epoch, self._checkpoints.has)

    def _state_at(self, mark: Mark) -> TaskState:
        return TaskState(
            first_random=(None, None, None),
            marks=tuple(self.marks[:-1]),  # type: ignore[arg-type]
            next_step=mark,
            position=(self._count.step, self._count.steps, self._count.label),
            earlier_steps=self.steps_before,
            time=time.time_ns(),
            origin=self._origin | ({} if self._provenance is None else {"written": self._provenance.written()}),
            files=self.files.contents(),
            outputs=self.files.mark,
            gaps=self.verdict.lossy,
            lost=self.verdict.lost,
        )

    def note_end(self, mark: Mark | None, *, can_go_on: bool) -> None:
        """Keep the state at the end of an outermost loop. If it can go on, a later run may give it more steps."""
        self._at_end = None
        if mark is not None and self._provenance is not None:
            origin = {**self._origin, "in_flight_at_end": 0 if can_go_on else None}
            self._at_end = self._state_at(mark)._replace(origin=origin)

    @property
    def _has_worked(self) -> bool:
        return bool(self.steps_before or self._count.step or any(loop.count.step for loop in self.loops))

    def arrive(self, excerpts: Callable[[], Excerpts]) -> bool:
        """Note that the program has reached the step of the saved state. Return whether that step is compared."""
        assert self.saved is not None
        saved = with_moved_files(self.saved)
        has_worked = self.job.has_kept_steps = bool(saved.earlier_steps or any(loop.count.step for loop in self.loops))
        if not has_worked:
            self._positions[self._engine.epoch] = 0, NO_STEP
        is_edited = self.other_ranks is not None or (self.edit is not None and self.edit.is_edited)
        if self.other_ranks is not None:
            self.other_ranks.arrive(self.beats)
        self.files.restore(saved.outputs, saved.files, self._meet_for_files, is_edited=is_edited)
        if self.other_ranks is not None:
            with self.files.committing(has_calls=True):
                self.other_ranks.make_calls()
        self.steps_before, self.saved, self._state = self.saved.earlier_steps, None, self._state.emptied()
        self.watched.is_on_its_way_back = False
        if (attempt := SupervisedAttempt.of(self.job.config.supervised)) is not None:
            attempt.arrived(str([self.steps_before, len(self.marks), *(loop.count.step for loop in self.loops)]))
        if self.meetings.rank == 0:
            say(f"the program goes on at {self._where()}")
        self._warn_of_stale()
        self.verdict.resumed((*saved.lost, *((*saved.gaps, *self.verdict.lossy) if has_worked else ())))
        if self._checked is not None:
            self._checked.begin()
        with self._in_engine():
            return has_worked and self.other_ranks is None and self.repeated.resumed(saved.time, excerpts)

    @contextmanager
    def converting(self) -> Iterator[OtherRanks]:
        """Return the context in which all ranks work with `other_ranks`."""
        assert self.other_ranks is not None
        with self._in_engine():
            yield self.other_ranks

    def compare_step(self, excerpts: Excerpts, habits: Habits) -> None:
        """Compare the step of the innermost loop that has just run again with its first run. All ranks call this."""
        step = f"step {self._count.step - 1}"
        if self.loops[0].is_nest:
            step = in_nested_loops([loop.counter for loop in self.loops], steps_ago=1)
        with self._in_engine():
            if names := self.repeated.compare(step, excerpts, habits):
                self.verdict.differed(names)

    def _meet_for_files(self, place: str, number: int) -> int:
        with self._in_engine():
            return int(self.meetings.meet(place, number)[0])

    def _warn_of_stale(self) -> None:
        """Let the first rank that has stale values name them. A timer is stale on each of a thousand ranks."""
        rank = self.meetings.rank
        with self._in_engine():
            own = -rank if self.stale else -math.inf
            first, has_news = self.meetings.meet("at the saved step", own, self.verdict.has_news)
            if has_news:
                self.verdict.share()
        if rank == -first:
            log.warning(
                "on rank %d the code before the loop gives other values than the first time, and the saved values take "
                "precedence: %s. To use a new value, list its name in scratch=",
                rank,
                "; ".join(self.stale[:10]),
            )

    def on_commit(self, function: Callable[..., object], arguments: Sequence[Any], keywords: Mapping[str, Any]) -> None:
        """Call a function when the current step can no longer be undone, unless an earlier run has asked for that."""
        if self._engine.is_over:
            function(*arguments, **keywords)
        elif self.saved is None:
            self._engine.ctx.on_commit(function, *arguments, **keywords)
            self._has_calls = self._uses_calls = True

    def warn_once(self, subject: str, text: str) -> None:
        """Log a warning, unless there was one on this subject."""
        if subject not in self._warned_of:
            self._warned_of.add(subject)
            log.warning("%s", text)

    @contextmanager
    def _in_engine(self, *, may_call: bool = False) -> Iterator[None]:
        """End the program if the job ends within this context. The calls of `on_commit` are made in it."""
        try:
            with self.files.committing(has_calls=may_call or self._has_calls):
                yield
        except JobOver as over:
            if not over.status and self.saved is not None:  # the program had ended on all ranks when one was killed
                meet = partial(meet_after_job, self.job.config.num_tasks)
                self.files.start(meet, resumes=True, is_first_rank=self.meetings.rank == 0)
                self.files.restore(self.saved.outputs, self.saved.files, meet, is_edited=False)
                self.files.conclude()
                meet("before the journal is removed", 0)
                self.files.finish()
            self.files.leave()
            raise SystemExit(over.status) from None

    @property
    def is_over(self) -> bool:
        """Whether the job has ended."""
        return self._engine.is_over

    @property
    def _has_hosts(self) -> bool:
        return self._engine.has_hosts

    # ---- the exit ----

    def finish(self) -> None:
        """End the job, since the program has ended, and say whether it was protected."""
        if self._engine.epoch < 0 or os.getpid() != self._pid:
            return
        if not self.is_over:
            self._end_job()
        self.verdict.sum_up()
        self.files.report.sum_up()

    def _end_job(self) -> None:
        with suppress(JobOver, ProgramFailed, SystemExit):
            status = status_of_program()
            if self.saved is not None and self.other_ranks is not None and self.other_ranks.has_refused:
                self.files.leave_as_found(self.saved.outputs, self._meet_for_files)
            elif self.saved is not None and status:
                self.files.leave_to_resume()
            if self._checked is not None and not status and self.saved is None:
                self._checked.end()
            if self.handlers.has_left and getattr(sys, "last_value", None) is None:
                self._stop(waits=not status)
            if status:
                self.files.leave()
                self._engine.call(
                    partial(fail, self._engine, self.job.config, status, is_repeated=self.saved is not None)
                )
            if self.saved is not None:
                self._engine.call(partial(_raise, UsageError(_ENDED_EARLY)))
            with suppress(UsageError):
                self.files.flush()
            files = self.files.contents()
            if self.meetings.meet("at the end of the program", self.verdict.has_news)[0]:
                self.verdict.share(may_raise=False)
            self._state = self._state._replace(outputs=self.files.advance(self._engine.epoch + 1))
            self.files.conclude()
            self._state = self._state._replace(
                has_returned=True, marks=(), next_step=None, at_end=self._at_end, files=files, time=time.time_ns()
            )
            self._engine.call(self._engine.ctx.shutdown)
            try:
                with self.files.committing(has_calls=self._has_calls):
                    self._engine.next_epoch()
            except JobOver as over:
                if not over.status:
                    self.files.finish()

    def _stop(self, *, waits: bool) -> None:
        """Stop the job of a program that has ended because of a signal. `waits`: for the other ranks to end too."""
        assert self._checkpoints is not None
        until = time.monotonic() + LIMIT_S
        self.files.leave()
        try:
            if waits:
                self.meetings.meet("at the end of the program")
            self._engine.call(partial(self._checkpoints.stop, self.handlers.why))
            self._engine.call(lambda: self._engine.wait(lambda: time.monotonic() > until))
        except JobOver as over:
            exit_without_mpi(over.status)
            raise

    # ---- for the engine ----

    def _note_other_ranks(self, manifest: Manifest) -> None:
        self._of_other_ranks = manifest

    def _join(self, ranks: JoinedRanks) -> None:
        self.meetings.join(ranks.communicator, ranks.local, RankStatusTable.open(ranks.status_table))
        if self.job.config.check is None:
            self.repeated.keep_beside(HostDir(ranks.directory).slots)
        directories.ranks[0] = AllRanks(ranks.communicator, ranks.local, ranks.directory, self._meet_for_files)

    def _use(self, checkpoints: Requests) -> None:
        self._checkpoints = checkpoints
        checkpoints.amend_stops(self._amend_stop)
        checkpoints.before_each(self.files.sync)

    def _amend_stop(self, ending: Ending, boundary: Epoch) -> Ending:
        """Let a job that cannot be saved any more, and has saved no step, not ask to be queued again."""
        if not self._failures or boundary > self._first_boundary:
            return ending
        why = "".join(f": {text}" for text in self.verdict.brief()[:1])
        return Ending(
            status=1, message=f"NOT PROTECTED: the job was told to end, and could save none of its steps{why}"
        )

    def _save(self) -> list[Large]:
        parts = to_snapshot(self._state, self._places)
        self._shared_parts = self._state.shared_among(parts)
        return parts

    def _load(self, parts: Sequence[Stored], from_file: bool) -> None:
        manifest = self._of_other_ranks if from_file else None
        state = from_snapshot(parts) if manifest is None else self._outline_in(manifest)
        self.edit = state.edit
        if from_file and self._provenance is not None:
            self.edit = self._provenance.edit_of(self.meetings.rank, state.time)
            state = state.at_end if self.edit.is_extended and state.at_end is not None else state
            if manifest is not None:
                self.edit = self.edit._replace(of_other_ranks=(*manifest.name,))
                state = state.for_new_rank() if self.meetings.rank >= manifest.num_tasks else state
        self._state = state._replace(edit=self.edit)
        self.saved = state if state.next_step is not None or state.has_returned else None
        self.job.has_kept_steps = state.has_returned
        self.has_resumed = self.watched.is_on_its_way_back = self.saved is not None

    def _outline_in(self, manifest: Manifest) -> TaskState:
        """Return the state to begin with, of a checkpoint of other ranks. `OtherRanks` reads the values."""
        config = with_absolute_place(self.job.config)
        assert config.checkpoint is not None
        store = CheckpointStore(config.checkpoint, config.name, patience_s=config.checkpoint_timeout_s)
        return read_outline(store, manifest, template_of(self.meetings.rank, manifest.num_tasks))

    @property
    def _count(self) -> Count:
        return self.loops[0].count if self.loops else self.last

    def _position(self) -> JobPosition:
        at, is_in_loop = self._count, bool(self.loops) and self.saved is None
        earlier = self.steps_before - (0 if self.loops else at.step)
        loops = [*self.loops]  # other threads call this
        counters = [loop.counter for loop in loops] + self.plain
        inner = tuple((counter.count.step, counter.count.steps or 0) for counter in counters[1:])
        position = JobPosition("step", at.step, at.steps or None, at.label, earlier, self.beats, is_in_loop, inner)
        if not (loops and loops[0].is_nest):
            return position
        return replace(position, loops=tuple(names_of(counters)), where=in_nested_loops(counters))

    def _where(self) -> str:
        """Return the step that comes next, for messages."""
        if not str(self._count):
            return "the end of its loop"
        if self.loops and self.loops[0].is_nest:
            return in_nested_loops([loop.counter for loop in self.loops])
        return str(self._count)

    @property
    def beats(self) -> int:
        """The number of steps that this process has begun, in all loops."""
        return self.meetings.counter[0] + self.plain_steps

    def _locate(self, boundary: Epoch) -> str | None:
        return self._positions.get(boundary, (0, "the last saved step"))[1] if boundary else None

    def _steps_at(self, boundary: Epoch) -> int | None:
        return self._positions.get(boundary, (None,))[0]


class _Watched(Engine):
    """Tells the stall watch what the program does (`task_messenger.RunsLoops`)."""

    session: Session

    def steps_of_rank(self) -> int:
        return self.session.beats

    def describe_rank(self, running: TaskId | None) -> str:
        frame = self._program.gr_frame or sys._current_frames()[self._thread]
        doing = "waits for the other ranks" if self._program.gr_frame else "computes"
        return f"task {self.session.meetings.rank} {doing}\n{''.join(traceback.format_stack(frame))}".rstrip()


def _raise(error: Exception) -> NoReturn:
    raise error


_ENDED_EARLY = (
    "the program has ended before it reached the loop in which it was saved: the code before a loop runs again after a "
    "failure, and must do the same, although files that the loop has written exist now"
)
