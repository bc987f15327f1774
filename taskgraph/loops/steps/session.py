"""Execute what `StepsMember` decides, from the first loop over `taskgraph.steps` to the exit of the process.

The loops report their events here. The session adds what only it can observe, such as the time and the signals, gives
the event to the state machine, and carries out the actions with the engine, the files and the other ranks.
"""

from __future__ import annotations

import os
import sys
import time
import types
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from functools import partial
from typing import TYPE_CHECKING, Any, NoReturn, assert_never

from taskgraph import thresholds
from taskgraph._native.state.interpreter import current_frames
from taskgraph.core.checkpoints.schedule import LIMIT_S
from taskgraph.core.definition import Conclude, JoinedRanks, UserCode
from taskgraph.core.engine.sidecar.stall import formatted_stack
from taskgraph.core.engine.site import conclude
from taskgraph.core.engine.worker.job_warnings import report_pace
from taskgraph.core.protocol.checkpoint_requests import Requests
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.stopping import Stopped, Unrestorable
from taskgraph.core.protocol.summary import Summary
from taskgraph.core.protocol.verdict import Unseen
from taskgraph.core.rank.exit import exit_without_mpi, status_of_program
from taskgraph.core.record.activity import counts_as
from taskgraph.core.stored.relative_place import with_absolute_place
from taskgraph.core.system.invocation import moves_since
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.rank_status import RankStatusTable
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.core.tasks.framework import Stored
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId
from taskgraph.loops.definition import LoopDefinition
from taskgraph.loops.outputs.relocation import Relocation, with_moved_files
from taskgraph.loops.outputs.restore import OutputFiles
from taskgraph.loops.resume.marks import Mark
from taskgraph.loops.resume.provenance import Provenance
from taskgraph.loops.resume.run_edit import Edit
from taskgraph.loops.resume.task_state import TaskState
from taskgraph.loops.steps import steps_actions as do
from taskgraph.loops.steps.checking import CheckedRank
from taskgraph.loops.steps.engine import Backup, Engine, JobOver
from taskgraph.loops.steps.failure import ProgramFailed, fail
from taskgraph.loops.steps.job import StepsJob
from taskgraph.loops.steps.late_ranks import naming_late_ranks
from taskgraph.loops.steps.loop_progress import LoopProgress
from taskgraph.loops.steps.loop_stride import Stride
from taskgraph.loops.steps.meetings import AllRanks, Meetings, meet_after_job
from taskgraph.loops.steps.rank_state import RankState
from taskgraph.loops.steps.same_items import Resumption
from taskgraph.loops.steps.signals import OwnHandlers
from taskgraph.loops.steps.step_check import StepCheck
from taskgraph.loops.steps.steps_actions import LocalView, NextStep, StepsAction
from taskgraph.loops.steps.steps_member import AT_THE_END, StepsMember, StepsOptions
from taskgraph.loops.steps.verdict import Protection
from taskgraph.loops.steps.verification import Verification
from taskgraph.loops.steps.watched import WatchedProgram
from taskgraph.loops.steps.writers import wait_for_writers
from taskgraph.loops.variables import large_state
from taskgraph.notices import say
from taskgraph.state.comparing.excerpts import Excerpts
from taskgraph.state.objects import environment, seeds
from taskgraph.state.registry import directories
from taskgraph.state.registry.gaps import note_gap
from taskgraph.state.repeats.divergence import Circumstances

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

    from taskgraph.loops.steps.other_ranks.way_back import OtherRanks

_STALE = (
    "on rank %d the setup code gives different values than in the first run, and the saved values take "
    "precedence: %s. To use a new value, list its name in scratch="
)

log = shared_logger(__name__)


@dataclass(slots=True)
class _Boundary:
    """What the actions of one event hand to one another.

    Attributes
    ----------
    take
        Returns the mark of the current loop, or raises `UsageError`.
    state, error
        What has come of that.
    is_warm
        Whether a large state has found its memory ready.
    saved
        The mark that was committed, if no call of ``on_commit`` has been made since.
    """

    take: Callable[[], Mark] | None = None
    began: float = 0.0
    state: TaskState | None = None
    error: UsageError | None = None
    is_warm: bool = False
    saved: Mark | None = None


class Session:
    """The job of this process.

    Attributes
    ----------
    member
        Makes all decisions.
    job, files, meetings
        The job, the files that the program writes, and its meetings with other ranks.
    progress, state
        How far the program is, and what its snapshots contain.
    marks
        A mark for each loop on the way. None: after a failure this loop runs again from its start.
    other_ranks
        Converts the saved state if another number of ranks has written it. Else None.
    has_drawn
        Whether the code before the first loop may have drawn from a generator of the process that has no seed.
    strides
        For each loop within others: the number of its steps between two meetings, and how many of them are left.
    code_of_loops
        For each outermost loop, `Start.code`.
    refusal
        Why the state at the end of the last loop cannot be kept. A further loop needs it.
    stale
        The values that the setup code has made differently than the first time.
    watched
        What the sampler knows of the program.
    verdict, handlers
        Whether the job is protected, and the program's own handlers of signals.
    verification
        The evidence that its resumes are right.
    repeated
        Compares the first step after a failure with its first run.
    """

    def __init__(
        self, job: StepsJob, function: types.FunctionType, files: OutputFiles, code: UserCode, awaited: str | None
    ) -> None:
        config = job._config
        provenance = None if config.checkpoint is None else Provenance(function, (), config, files.written_by_steps)
        self.job, self.files = job, files
        self.member = StepsMember(0, StepsOptions())  # `start` replaces it, once the rank and the hosts are known
        self.progress, self.state = LoopProgress(), RankState(provenance)
        self.marks: list[Mark | None] = []
        self.other_ranks: OtherRanks | None = None
        self.has_drawn = config.checkpoint is not None and seeds.has_drawn_unseeded()
        self.strides: dict[object, Stride] = {}
        self.code_of_loops: dict[object, Mapping[str, str]] = {}
        self.refusal: UsageError | None = None
        self.stale: list[str] = []

        self._engine = _Watched(job.start, self.state.save, self._load, lambda: self.state.shared_parts)
        self._engine.session = self
        self._attempt = SupervisedAttempt.of(config.supervised)
        self.meetings = Meetings(self._engine)
        self.verdict = Protection(self.meetings, is_strict=bool(config.strict))
        self.verification = Verification(self.meetings, function, files.written_by_steps)
        self.repeated = StepCheck(self._engine, self.meetings, self.verification, self.verdict.warn)
        self.handlers = OwnHandlers(config.stop_timeout_s)
        self.watched = WatchedProgram()
        self.watched.gaps = self.verdict.brief
        self._checkpoints: Requests | None = None
        self._checked: CheckedRank | None = None
        self._pid = os.getpid()  # a worker of a loader is forked, and runs the same exit handlers
        self._warned_of: set[str] = set()
        self._moves: dict[str, str] = {}

        job.position = lambda: self.progress.position(self.beats, is_resuming=self.saved is not None)
        job.definition = _StepsDefinition(self, provenance, code, awaited)

    @property
    def saved(self) -> TaskState | None:
        """The state to resume from, until the program has reached its step. Then None."""
        return self.state.saved

    @property
    def is_over(self) -> bool:
        """Whether the job has ended."""
        return self._engine.is_over

    @property
    def beats(self) -> int:
        """The number of steps that this process has begun, in all loops."""
        return self.meetings.counter[0] + self.progress.plain_steps

    # ---- the events ----

    def start(self) -> None:
        """Start the job, and find the state to resume from."""
        self.state.note_start()
        environment.watch()
        environment.watchers.append(lambda: bool(self.progress.loops))
        with self._in_engine(may_call=True):
            self._engine.next_epoch()
        config, edit, is_resuming = self.job._config, self.state.edit, self.saved is not None
        options = StepsOptions(
            checkpoint_steps=self.job.checkpoint_steps,
            max_lost_s=config.max_lost_s,
            has_hosts=self._engine.has_hosts,
            has_backups=config.backups != 0 and self._engine.has_hosts,
            is_checked=config.check is not None,
            long_step_s=large_state.LONG_STEP_S,
        )
        self.member = StepsMember(self.meetings.rank, options, self._engine.epoch, is_resuming=is_resuming)
        self.files.start(self._meet_for_files, resumes=is_resuming, is_first_rank=self.meetings.rank == 0)
        if is_resuming and edit is not None and edit.of_other_ranks is not None:
            from taskgraph.loops.steps.other_ranks.way_back import OtherRanks  # few launches need these modules

            self.other_ranks = OtherRanks(with_absolute_place(config), edit, self.meetings, self.job.rules)
            with self.converting() as other_ranks:
                other_ranks.refuse_other_case()
        self.verification.start(with_absolute_place(config), self.state.origin_now())
        if config.check_plan is not None:
            self._checked = CheckedRank(config.check_plan, self._engine, self.meetings, self.verification.facts)

    def begin_loop(self, place: str, nbytes: int) -> int:
        """Wait for all ranks at the start of a loop. Return the size of the largest of their states."""
        self._react(self.member.loop_begins(place, nbytes))
        self.verdict.enforce()
        self._wrap_handlers()
        return self.member.tally.nbytes

    def begin_steps(self, take: Callable[[], Mark], *, is_first_loop: bool) -> None:
        """Report that a loop is about to make its step 0. `take` returns its mark, or raises `UsageError`."""
        self._react(self.member.steps_begin(self.step(is_outermost=True), is_first_loop=is_first_loop), take)

    def end_stride(self, place: str, stride: Stride, step: NextStep, take: Callable[[], Mark]) -> None:
        """Report that a loop has made the steps of a stride, and has more."""
        self._react(self.member.stride_ends(place, stride, step, self._observe()), take)
        self.verdict.enforce()

    def end_loop(self, place: str, step: NextStep, take: Callable[[], Mark]) -> Mark | None:
        """Report that a loop has made all its steps. Return its mark if that was saved, and is still current."""
        saved = self._react(self.member.loop_ends(place, step, self._observe()), take)
        self.verdict.enforce(is_done=True)
        return saved

    def arrive(self, excerpts: Callable[[], Excerpts], unseen: Callable[[], Unseen]) -> bool:
        """Report that the program has reached the step of the saved state. Return whether that step is compared."""
        assert self.saved is not None
        saved, progress, edit = with_moved_files(self.saved, self._moves), self.progress, self.state.edit
        progress.steps_before = saved.earlier_steps
        has_worked = self.job.has_kept_steps = progress.has_worked
        if not has_worked:
            progress.note_boundary(self._engine.epoch)

        is_edited = self.other_ranks is not None or (edit is not None and edit.is_edited)
        moves = self._moves | moves_since(saved.origin.get("temporary", {}), os.environ)
        if self.other_ranks is not None:
            self.other_ranks.arrive(self.beats)
        news = self.files.restore(saved.outputs, saved.files, self._meet_for_files, is_edited=is_edited, moves=moves)
        if self.other_ranks is not None:
            with self.files.committing(has_calls=True):
                self.other_ranks.make_calls()

        self.state.saved, self.state.current = None, self.state.current.emptied()
        self.watched.is_replaying = False
        actions = self.member.saved_step_reached(has_stale_values=bool(self.stale))
        if self._attempt is not None:
            steps = [loop.count.step for loop in progress.loops]
            self._attempt.arrived(str([progress.steps_before, len(self.marks), *steps]))
        if self.meetings.rank == 0:
            news.append(f"the program goes on at {progress.next_step()}")
        if news:
            say("; ".join(news))
        self._react(actions)

        gaps = (*saved.gaps, *self.verdict.lossy) if has_worked else ()
        self.verdict.resumed((*saved.lost, *gaps), has_worked=has_worked)
        if self._checked is not None:
            self._checked.begin()
        with self._in_engine():
            is_converted = self.other_ranks is not None
            self.verification.resumed(saved.evidence, unseen(), is_converted=is_converted, has_worked=has_worked)
            return has_worked and not is_edited and self.repeated.resumed(excerpts)

    def on_commit(self, function: Callable[..., object], arguments: Sequence[Any], keywords: Mapping[str, Any]) -> None:
        """Call a function when the current step can no longer be undone, unless an earlier run has asked for that."""
        if self._engine.is_over:
            function(*arguments, **keywords)
        elif self.saved is None:
            self._engine.ctx.on_commit(function, *arguments, **keywords)
            self.member.call_added()

    def finish(self) -> None:
        """Report that the program has ended, and say whether its job was protected."""
        if self._engine.epoch < 0 or os.getpid() != self._pid:
            return
        refusal = None
        if not self.is_over:
            actions = self.member.program_ends(
                status_of_program(),
                has_raised=getattr(sys, "last_value", None) is not None,
                has_left=self.handlers.has_left,
                is_refused=self.other_ranks is not None and self.other_ranks.has_refused,
            )
            try:
                with suppress(JobOver, ProgramFailed, SystemExit):
                    self._execute(actions, _Boundary())
                    self.files.report.enforce()
            except UsageError as error:  # a job of one process raises it, and Python ignores errors at its exit
                say(refusal := str(error))
        self.files.report.sum_up()
        self.files.discard_unless_saved()
        self.verdict.sum_up(self.job.survival, self.verification.last_line(self.job.survival))
        if refusal is not None:
            exit_without_mpi(1)

    def step(self, *, is_outermost: bool) -> NextStep:
        """Return the step that comes next, for an event of a loop."""
        is_wanted = None if self._checked is None else self._checked.wants_checkpoint
        return NextStep(self.progress.count.step, is_outermost, is_wanted)

    def _observe(self) -> LocalView:
        engine, handlers = self._engine, self.handlers
        self._wrap_handlers()
        return LocalView(
            now=time.monotonic(),
            # Without a snapshot that records the loss, running the command again would hide it.
            is_asked=engine.ctx._messenger.needs_boundary() or self.verdict.must_fail,
            awaits_memory=any(memory and memory.is_coming for memory in (engine.memory, engine.shared_memory)),
            heard=do.Heard.NOTHING if self.saved is not None else handlers.take_heard(),
            is_paused=handlers.is_paused,
            has_left=handlers.has_left,
        )

    def _wrap_handlers(self) -> None:
        if self._checkpoints is not None:
            self.handlers.install()

    # ---- the actions ----

    def _react(self, actions: Iterable[StepsAction], take: Callable[[], Mark] | None = None) -> Mark | None:
        """Execute the actions of an event of the program, and all that follow from them."""
        boundary = _Boundary(take)
        try:
            self._execute(actions, boundary)
        finally:
            if not self.is_over:
                self._execute(self.member.program_continues(), boundary)
        return boundary.saved

    def _execute(self, actions: Iterable[StepsAction], boundary: _Boundary) -> None:
        for action in actions:
            match action:
                case do.Meet(place, vote):
                    with self._in_engine():
                        tally = self.meetings.vote(place, vote._replace(has_new_gaps=self.verdict.has_news))
                    self._execute(self.member.met(tally), boundary)
                case do.ShareGaps(may_raise):
                    with self._in_engine():
                        self.verdict.share(may_raise=may_raise)
                case do.TakeState():
                    self._take_state(boundary)
                case do.ReportUnsaved():
                    assert boundary.error is not None
                    for gap in self.progress.loops[-1].gaps_of(boundary.error):
                        note_gap(gap)
                case do.CommitBoundary():
                    self._commit(action, boundary)
                case do.MeasureCost():
                    self._measure_cost(boundary)
                case do.DeliverSignal():
                    self.handlers.deliver()
                case do.Say(text):
                    report_pace(text)
                case do.ReportStale():
                    log.warning(_STALE, self.meetings.rank, "; ".join(self.stale[:10]))
                case _:
                    self._exit(action, boundary)

    @counts_as("saving")
    def _take_state(self, boundary: _Boundary) -> None:
        assert boundary.take is not None
        self.progress.loops[-1].measure()
        boundary.began, state, has_memory = time.monotonic(), None, True
        try:
            try:
                wait_for_writers()
                self.files.flush()
            finally:
                mark = boundary.take()  # other ranks may wait in a collective adapter
            state = boundary.state = self._state_at(mark)
        except UsageError as error:
            boundary.error = error
            self.warn_once("put off", f"rank {self.meetings.rank} cannot be saved now, and tries again later: {error}")
        if state is not None:
            has_memory = self._has_memory(state)
            boundary.is_warm = has_memory and state.nbytes > thresholds.LARGE_STATE
        actions = self.member.state_taken(self.files.clock(), has_failed=state is None, has_memory=has_memory)
        self._execute(actions, boundary)

    def _state_at(self, mark: Mark) -> TaskState:
        count = self.progress.count
        return TaskState(
            first_random=(None, None, None),
            marks=tuple(self.marks[:-1]),  # type: ignore[arg-type]
            next_step=mark,
            position=(count.step, count.steps, count.label),
            earlier_steps=self.progress.steps_before,
            time=time.time_ns(),
            origin=self.state.origin_now(),
            files=self.files.contents(),
            outputs=self.files.mark,
            gaps=self.verdict.lossy,
            lost=self.verdict.lost,
            evidence=self.verification.encoded,
        )

    def _has_memory(self, state: TaskState) -> bool:
        engine, shared = self._engine, state.shared_bytes
        with self._in_engine():
            has_own = engine.call(lambda: large_state.is_ready(engine.memory, state.nbytes - shared))
            return large_state.is_ready(engine.shared_memory, shared) and has_own

    def _commit(self, commit: do.CommitBoundary, boundary: _Boundary) -> None:
        state = boundary.state
        assert state is not None
        with self._in_engine():
            self.verdict.saved()
            outputs = self.files.advance(self._engine.epoch + 1, commit.clock, state.mentions)
            self.state.current = state._replace(gaps=self.verdict.lossy, outputs=outputs)
            self._next_epoch(is_written=commit.is_written, defers_stop=commit.defers_stop)
            if commit.is_repeated:
                self._next_epoch()
        self.member.committed()
        self.repeated.saved(has_step=self.progress.has_worked and not commit.is_end)
        self.state.current = state.emptied()
        boundary.saved = state.next_step if commit.is_current else None

    def _next_epoch(self, *, is_written: bool = False, defers_stop: bool = False) -> None:
        self.progress.note_boundary(self._engine.epoch + 1)
        if is_written and self._checkpoints is not None:
            self._checkpoints.ask(self._engine.epoch + 1, goes_on=defers_stop)
        self._engine.next_epoch()
        self.meetings.meet("after a boundary")  # at a stop no rank may enter a step, and wait there for the others
        if self._engine.epoch == 1 and self._attempt is not None:
            self._attempt.saved()
        if is_written and self._checked is not None and self._checkpoints is not None:
            self._checked.keep(self._engine.epoch, self._checkpoints.has)

    def _measure_cost(self, boundary: _Boundary) -> None:
        now = time.monotonic()
        cost_s = now - boundary.began + self.files.spent_s() + self.repeated.spent_s()
        self.watched.last_boundary = self.watched.last_boundary[0] + 1, cost_s
        self._execute(self.member.cost_measured(now, cost_s, is_warm=boundary.is_warm), boundary)

    def _exit(self, action: do.ExitAction, boundary: _Boundary) -> None:
        engine, files = self._engine, self.files
        match action:
            case do.AbandonResume(is_refused=True):
                assert self.saved is not None
                files.undo_setup_code(self.saved.outputs, self._meet_for_files)
            case do.AbandonResume():
                files.leave_to_resume()
            case do.EndCheck():
                assert self._checked is not None
                self._checked.end()
            case do.StopJob(waits):
                self._stop(waits=waits)
            case do.FailJob(status, is_resuming):
                files.leave()
                engine.call(partial(fail, engine, self.job._config, status, is_repeated=is_resuming))
            case do.Refuse(why):
                engine.call(partial(_raise, UsageError(why)))
            case do.FlushFiles():
                with suppress(UsageError):
                    files.flush()
                boundary.state = self.state.current._replace(files=files.contents())
            case do.Finish():
                assert boundary.state is not None
                engine.call(partial(self.verdict.enforce, is_done=True))
                self._take_last_boundary(boundary.state)
            case _:
                assert_never(action)

    def _stop(self, *, waits: bool) -> None:
        assert self._checkpoints is not None
        until = time.monotonic() + LIMIT_S
        self.files.leave()
        try:
            if waits:
                self.meetings.meet(AT_THE_END)
            self._engine.call(partial(self._checkpoints.stop, self.handlers.why))
            self._engine.call(lambda: self._engine.wait(lambda: time.monotonic() > until))
        except JobOver as over:
            exit_without_mpi(over.status)
            raise

    def _take_last_boundary(self, state: TaskState) -> None:
        outputs = self.files.advance(self._engine.epoch + 1)
        self.files.conclude()
        self.state.current = state._replace(
            outputs=outputs, has_returned=True, marks=(), next_step=None, at_end=self.state.at_end, time=time.time_ns()
        )
        self._engine.call(self._engine.ctx.shutdown)
        try:
            with self.files.committing(has_calls=self.member.has_calls):
                self._engine.next_epoch()
        except JobOver as over:
            if not over.status:
                self.files.finish()

    @contextmanager
    def _in_engine(self, *, may_call: bool = False) -> Iterator[None]:
        """End the program if the job ends within this context. The calls of `on_commit` are made in it."""
        try:
            with self.files.committing(has_calls=may_call or self.member.has_calls):
                yield
        except JobOver as over:
            if not over.status and self.saved is not None:  # the program had ended on all ranks when one was killed
                meet = partial(meet_after_job, self.job._config.num_tasks)
                self.files.start(meet, resumes=True, is_first_rank=self.meetings.rank == 0)
                say(*self.files.restore(self.saved.outputs, self.saved.files, meet, is_edited=False))
                self.files.conclude()
                meet("before the journal is removed", 0)
                self.files.finish()
            self.files.leave()
            raise SystemExit(over.status) from None
        finally:
            self.verdict.log_warnings()

    # ---- services for the loops ----

    def claim(self, nbytes: int, shared: int) -> None:
        """End the job unless this host has room for snapshots of `nbytes` bytes, of which `shared` are shared."""
        engine, config, hosts = self._engine, self.job._config, len(set(self._engine.ctx._messenger.hosts))
        shared = 0 if engine.shared_memory is None else shared
        with self._in_engine():
            engine.call(partial(large_state.claim, engine.memory, nbytes - shared, config, hosts))
            engine.call(partial(large_state.claim_shared, engine.shared_memory, shared, config, hosts))

    def moved_directories(self) -> dict[str, str]:
        """Return the temporary paths that this launch has in place of saved ones. All ranks call this."""
        assert self.saved is not None
        saved, own = self.saved, self.files.fill_temporaries(self.saved.outputs)
        with self._in_engine():
            has_any = self.meetings.meet("on the way to the saved step", bool(own))[0]
            of_ranks = self.meetings.allgather(own) if has_any else []  # a rank may have told the others its path
        self._moves = {old: new for moves in of_ranks for old, new in moves.items()}
        used = {old: new for old, new in self._moves.items() if old in own or saved.mentions(os.path.basename(old))}
        return used | moves_since(saved.origin.get("temporary", {}), os.environ)

    def resumption(self, moves: Mapping[str, str]) -> Resumption:
        """Return how this run relates to the one that has saved the state, given the `moved_directories`."""
        assert self.saved is not None
        edit, of_run = self.state.edit or Edit(), self.files.relocation(self.saved.outputs)
        return Resumption(
            is_new_run=self.saved.origin.get("run") != self.state.origin.get("run"),
            is_edited=bool(edit.is_edited or edit.is_extended or edit.environment or edit.of_other_ranks),
            option=self.job._config.resume,
            moves=[*filter(None, [of_run]), *(Relocation(old, new) for old, new in moves.items())],
            written_by_steps=self.files.written_by_steps,
        )

    def frozen_at_end(self, mark: Mark, *, is_saved: bool) -> Mark:
        """Return a copy of the mark of an outermost loop that has ended."""
        memory, shared = self._engine.memory, self._engine.shared_memory
        return mark._replace(state=large_state.frozen_at_end(mark.state, memory, shared, is_saved=is_saved))

    def note_end(self, mark: Mark | None, *, can_go_on: bool) -> None:
        """Keep the state at the end of an outermost loop. If it can go on, a later run may give it more steps."""
        self.state.at_end = None
        if mark is not None and self.state.provenance is not None:
            origin = {**self.state.origin, "in_flight_at_end": 0 if can_go_on else None}
            self.state.at_end = self._state_at(mark)._replace(origin=origin)

    @contextmanager
    def converting(self) -> Iterator[OtherRanks]:
        """Return the context in which all ranks work with `other_ranks`."""
        assert self.other_ranks is not None
        with self._in_engine():
            yield self.other_ranks

    def record_step(self, boundary: Epoch, excerpts: Callable[[], Excerpts]) -> None:
        """Record the state one step after a boundary. All ranks call this."""
        with self._in_engine():
            self.repeated.record(boundary, excerpts)

    def compare_step(self, excerpts: Excerpts, given: Circumstances) -> None:
        """Compare the step of the innermost loop that has just run again with its first run. All ranks call this."""
        with self._in_engine():
            if names := self.repeated.compare(self.progress.last_step(), excerpts, given):
                self.verdict.differed(names)

    def warn_once(self, subject: str, text: str) -> None:
        """Log a warning, unless there was one on this subject."""
        if subject not in self._warned_of:
            self._warned_of.add(subject)
            log.warning("%s", text)

    def _meet_for_files(self, place: str, number: int) -> int:
        with self._in_engine():
            return int(self.meetings.meet(place, number)[0])

    # ---- for the engine ----

    def _amend_stop(self, stopped: Stopped) -> Stopped:
        return self.member.amend_stop(stopped, next(iter(self.verdict.brief()), None))

    def _load(self, parts: Sequence[Stored], from_file: bool) -> None:
        self.state.load(parts, self.job._config, self.meetings.rank, from_file=from_file)
        self.job.has_kept_steps = self.state.current.has_returned
        self.watched.is_replaying = self.state.has_resumed


class _StepsDefinition(LoopDefinition):
    """A session, as the engine sees it."""

    calls_mpi = "from the main thread"

    def __init__(self, session: Session, provenance: Provenance | None, code: UserCode, awaited: str | None) -> None:
        super().__init__(
            session.job._config, lambda task: session._engine if task == session.meetings.rank else Backup()
        )
        self._session, self._provenance, self.watched = session, provenance, session.watched
        self.code, self._awaited = code, awaited

    def agree(self, communicator: Intracomm | None) -> None:
        job = self._session.job
        if job._stored is not None:
            job._config = job._stored.number.choose(partial(conclude, communicator), awaited=self._awaited)
            self.config = job._config
            self._session.files.configure(with_absolute_place(self.config))
        self.code = UserCode()  # it would keep the frame and the items alive

    def while_meeting(self) -> AbstractContextManager[None]:
        return naming_late_ranks()

    def while_running(self) -> AbstractContextManager[None]:
        return nullcontext()  # the environment is the program's own

    def compare(self, manifest: Manifest, summaries: Mapping[TaskId, Summary], conclude: Conclude) -> None:
        assert self._provenance is not None
        if manifest.num_tasks != self.config.num_tasks:
            self._session.state.note_other_ranks(manifest)
        self._provenance.compare(summaries, conclude)

    def joined(self, ranks: JoinedRanks) -> None:
        session = self._session
        session.meetings.join(ranks.communicator, ranks.local, RankStatusTable.open(ranks.status_table))
        directories.ranks[0] = AllRanks(ranks.communicator, ranks.local, ranks.directory, session._meet_for_files)

    def use_checkpoints(self, checkpoints: Requests) -> None:
        self._session._checkpoints = checkpoints
        checkpoints.amend_stops(self._session._amend_stop)
        checkpoints.before_each(self._session.files.sync)

    def locate(self, boundary: Epoch) -> str | None:
        where, gaps = self._session.progress.locate(boundary), self._session.verdict.gaps
        return Unrestorable(where) if where and any(gap.stops_resume for gap in gaps.values()) else where

    def steps_at(self, boundary: Epoch) -> int | None:
        return self._session.progress.steps_at(boundary)


class _Watched(Engine):
    """Tells the stall watch what the program does (`task_messenger.RunsLoops`)."""

    session: Session

    def steps_of_rank(self) -> int:
        return self.session.beats

    def describe_rank(self, running: TaskId | None) -> str:
        frame = self._program.gr_frame or current_frames()[self._thread]
        doing = "waits for the other ranks" if self._program.gr_frame else "computes"
        return f"task {self.session.meetings.rank} {doing}\n{formatted_stack(frame)}".rstrip()


def _raise(error: Exception) -> NoReturn:
    raise error
