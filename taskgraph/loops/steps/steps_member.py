"""The state machine of one rank of `taskgraph.steps`: events in, actions out.

`StepsMember` decides whether the ranks meet, save, stop, refuse or finish. The session
(`taskgraph.loops.steps.session`) reports events and executes the actions.

The messages of the program are invisible to us, so a rank that waits for us while another one waits for it in a step
would hang the job. All rules follow from that, or from what a snapshot must not contain.

Rule 1: whatever involves all ranks is decided from a tally, or from what is equal on all ranks. What only one rank
observes, such as its clock or a signal, goes into its vote and nowhere else.
Rule 2: a boundary is taken if any rank needs it, or if no rank finds it too early.
Rule 3: a boundary is committed only if every rank has taken its state. An optional one also waits for the memory of
every rank.
Rule 4: the program's handler of a signal runs after one more boundary, and none follows while its effect may be in the
state. Such a handler usually sets a flag that ends the loop, and that flag would end the resumed run too.
Rule 5: the calls of ``on_commit`` are made before the code after their loop runs.
Rule 6: on the way to the saved step nothing is saved, and the ranks meet only where a loop begins.
Rule 7: a job finishes only if the program has reached the saved step, has ended without an error, and has not left a
loop because of a signal.
"""

from __future__ import annotations

import math
from enum import Enum, auto

from taskgraph.core.protocol.pacing import LossLimit, Pace
from taskgraph.core.protocol.stopping import Stopped
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Rank
from taskgraph.loops.steps import steps_actions as do
from taskgraph.loops.steps.loop_stride import Stride

MOST_FAILURES = 3
"""A job is not protected once this many boundaries in a row have failed."""

AT_THE_END = "at the end of the program"
ENDED_EARLY = (
    "the program ended before it reached the loop in which it was saved: the setup code is repeated after a failure, "
    "and must do the same each time, even though the loop's output files now exist"
)
NOT_STOPPED = "the program left its loop after a signal, and the job could not be stopped with a checkpoint"


class StepsPhase(Enum):
    """What a rank of `taskgraph.steps` is doing. Where it waits for a tally, the phase says what the vote is about."""

    IN_PROGRAM = auto()
    """The program runs: its steps, or the code around its loops."""
    ENTERING = auto()
    """Voting at the start of a loop."""
    ARRIVING = auto()
    """Voting at the saved step."""
    PROPOSING = auto()
    """Voting on whether to take a boundary."""
    SAVING = auto()
    """Taking the state, and voting on whether to commit it."""
    COMMITTING = auto()
    STOPPING = auto()
    """The program has ended because of a signal, and the job writes its checkpoint."""
    FINISHING = auto()
    """The program has ended normally, and waits for the other ranks to end too."""
    OVER = auto()


@dataclass(frozen=True, slots=True)
class StepsOptions:
    """The options of a job that bear on its boundaries. They are equal on all ranks.

    Attributes
    ----------
    checkpoint_steps, max_lost_s
        As in `taskgraph.steps`.
    has_hosts, has_backups
        Whether the job runs on several hosts, and whether its snapshots are copied to other hosts.
    is_checked
        Whether this run is part of ``taskgraph check``, which meets before each step and saves only on request.
    long_step_s
        After a longer step, a boundary waits for its memory instead of being put off by another step.
    """

    checkpoint_steps: int | None = None
    max_lost_s: float | None = None
    has_hosts: bool = False
    has_backups: bool = False
    is_checked: bool = False
    long_step_s: float = math.inf


class StepsMember:
    """The state machine of one rank, from the start of its job to the exit of its program.

    Parameters
    ----------
    epoch
        The epoch in which the job has begun.
    is_resuming
        Whether there is a saved step that the program has to reach.

    Attributes
    ----------
    tally
        The result of the last meeting at the start of a loop, between two steps or at the end of a loop.
    has_calls
        Whether a call of ``on_commit`` on this rank may still wait for its boundary.
    """

    def __init__(self, rank: Rank, options: StepsOptions, epoch: Epoch = 0, *, is_resuming: bool = False) -> None:
        self.phase = StepsPhase.IN_PROGRAM
        self.is_resuming = is_resuming
        self.tally = do.StepsVote()
        self.has_calls = False
        self._rank, self._options = rank, options
        self._first_boundary = epoch if is_resuming else epoch + 1
        self._uses_calls = False
        self._failures = 0

        # The boundary that is being taken
        self._heard = do.Heard.NOTHING
        self._is_urgent = self._is_end = self._is_written = False

        # When the next one is due
        self._pace = Pace(first=1, recent=3)
        self._loss_limit = LossLimit(options.max_lost_s, has_backups=options.has_backups)
        self._saved_at = self._spent_s = 0.0

    # ---- the loops ----

    def loop_begins(self, place: str, nbytes: int) -> list[do.StepsAction]:
        """Note that the program enters a loop with a state of this size."""
        self.phase = StepsPhase.ENTERING
        return [do.Meet(place, do.StepsVote(nbytes=nbytes))]

    def steps_begin(self, step: do.NextStep, *, is_first_loop: bool) -> list[do.StepsAction]:
        """Note that a loop is about to make its step 0. The job's first boundary lies there."""
        if self.is_resuming or not is_first_loop:
            return []
        self._is_urgent, self._is_end, self._is_written = True, False, self._wants_checkpoint(step)
        self.phase = StepsPhase.SAVING
        return [do.TakeState()]

    def saved_step_reached(self, *, has_stale_values: bool) -> list[do.StepsAction]:
        """Note that the program has reached the step at which it was saved."""
        self.is_resuming, self.phase = False, StepsPhase.ARRIVING
        return [do.Meet("at the saved step", do.StepsVote(stale=-self._rank) if has_stale_values else do.StepsVote())]

    def stride_begins(self, stride: Stride, step: do.NextStep) -> None:
        """Shorten a stride, so that the ranks meet before each step that the option ``checkpoint_steps`` names."""
        every = self._options.checkpoint_steps
        if every and step.is_outermost:
            stride.end_within(every - step.number % every)

    def stride_ends(self, place: str, stride: Stride, step: do.NextStep, seen: do.LocalView) -> list[do.StepsAction]:
        """Note that a loop has made the steps of a stride, and has more. `plan_stride` follows."""
        if self.is_resuming:
            return []
        took_s = seen.now - stride.began
        pays_for_inner = stride.pays_for_inner(took_s, self._loss_limit.period_s)
        vote = self._proposal(step, seen)._replace(
            took_s=took_s,
            is_paused=seen.is_paused,
            saves_inner=pays_for_inner or self._uses_calls or self._options.is_checked,
        )
        self.phase, self._is_end, self._is_written = StepsPhase.PROPOSING, False, self._wants_checkpoint(step)
        return [do.Meet(place, vote)]

    def plan_stride(self, stride: Stride, now: float) -> bool:
        """Set the length of the next stride. Return whether the loops within its step are saved."""
        if self.is_resuming:
            stride.left = stride.steps
            return False
        if self._options.is_checked:
            stride.left = 1
        else:
            stride.next(self.tally.took_s, now, self._loss_limit.period_s)
        return self.tally.saves_inner and stride.steps == 1

    def loop_ends(self, place: str, step: do.NextStep, seen: do.LocalView) -> list[do.StepsAction]:
        """Note that a loop has made all its steps."""
        if self.is_resuming:
            return []
        vote = self._proposal(step, seen)
        vote = vote._replace(
            needs_boundary=vote.needs_boundary or step.is_outermost or self.has_calls,
            # A handler that has let the outermost loop run to its end has not stopped the program.
            is_paused=seen.has_left if step.is_outermost else seen.is_paused,
        )
        self.phase, self._is_end, self._is_written = StepsPhase.PROPOSING, True, False
        return [do.Meet(place, vote)]

    def program_continues(self) -> list[do.StepsAction]:
        """Note that the actions of an event are done, or that an exception has interrupted them."""
        heard, self._heard, self.phase = self._heard, do.Heard.NOTHING, StepsPhase.IN_PROGRAM
        return [do.DeliverSignal()] if heard else []

    def call_added(self) -> None:
        """Note that a call of ``on_commit`` waits for the next boundary."""
        self.has_calls = self._uses_calls = True

    def time_spent(self, spent_s: float) -> None:
        """Note work for the state that was done outside a boundary."""
        self._spent_s += spent_s

    @property
    def due_s(self) -> float:
        """How long after the last boundary this rank wants the next one."""
        return min(self._pace.due_s, self._loss_limit.due_s)

    def _proposal(self, step: do.NextStep, seen: do.LocalView) -> do.StepsVote:
        is_early = self._options.is_checked or seen.awaits_memory or seen.now - self._saved_at < self.due_s
        return do.StepsVote(
            needs_boundary=seen.is_asked or self._wants_checkpoint(step), is_early=is_early, heard=seen.heard
        )

    def _wants_checkpoint(self, step: do.NextStep) -> bool:
        if step.is_wanted_by_check is not None:
            return step.is_wanted_by_check
        every = self._options.checkpoint_steps
        return every is not None and step.is_outermost and step.number > 0 and step.number % every == 0

    # ---- meetings ----

    def met(self, tally: do.StepsVote) -> list[do.StepsAction]:
        """Take the tally of the meeting that the last `Meet` has asked for."""
        # At the end of a loop all steps may be done, and their result must not be thrown away.
        is_late = self._is_end and self.phase in (StepsPhase.PROPOSING, StepsPhase.SAVING)
        actions: list[do.StepsAction] = [do.ShareGaps(may_raise=not is_late)] if tally.has_new_gaps else []
        match self.phase:
            case StepsPhase.ENTERING:
                self.tally = tally
                return actions
            case StepsPhase.ARRIVING:
                # Only the first rank reports: a timer is stale on each of a thousand ranks.
                return [*actions, do.ReportStale()] if tally.stale == -self._rank else actions
            case StepsPhase.PROPOSING:
                return actions + self._decide_boundary(tally)
            case StepsPhase.SAVING:
                return actions + self._decide_commit(tally)
            case StepsPhase.FINISHING:
                self.phase = StepsPhase.OVER
                return [do.ShareGaps(may_raise=False), do.Finish()] if tally.has_new_gaps else [do.Finish()]
        raise AssertionError(f"a tally in the phase {self.phase.name}")

    def _decide_boundary(self, tally: do.StepsVote) -> list[do.StepsAction]:
        self.tally, self._heard = tally, tally.heard
        if tally.is_paused or tally.heard is do.Heard.HANDLED:
            return []
        is_needed = tally.needs_boundary or tally.heard is do.Heard.WAITING
        if tally.is_early and not is_needed:
            return []
        self._is_urgent = is_needed or self._is_end or tally.took_s >= self._options.long_step_s
        self.phase = StepsPhase.SAVING
        return [do.TakeState()]

    # ---- a boundary ----

    def state_taken(self, clock: int, *, has_failed: bool, has_memory: bool) -> list[do.StepsAction]:
        """Take the outcome of `TakeState`."""
        vote = do.StepsVote(
            has_failed=has_failed,
            lacks_memory=not (has_memory or self._is_urgent),
            has_calls=self.has_calls,
            clock=clock,
        )
        meet = do.Meet("at a boundary", vote)
        return [do.ReportUnsaved(), meet] if has_failed and self._failures + 1 >= MOST_FAILURES else [meet]

    def _decide_commit(self, tally: do.StepsVote) -> list[do.StepsAction]:
        self._failures = self._failures + 1 if tally.has_failed else 0
        if tally.lacks_memory:
            return []  # Without a cost the boundary stays due, so the next meeting tries again.
        if tally.has_failed:
            return [do.MeasureCost()]
        self.phase = StepsPhase.COMMITTING
        commit = do.CommitBoundary(
            tally.clock,
            is_written=self._is_written or bool(self._heard),
            defers_stop=bool(self._heard),
            # Calls are made once the backups have the snapshot, and on several hosts only the next commit says so.
            is_repeated=self._is_end and tally.has_calls and self._options.has_hosts,
            is_end=self._is_end,
            is_current=not tally.has_calls,
        )
        return [commit, do.MeasureCost()]

    def committed(self) -> None:
        """Note that `CommitBoundary` is done. Only the end of a loop proves that all calls have been made."""
        if self._is_end:
            self.has_calls = False

    def cost_measured(self, now: float, cost_s: float, *, is_warm: bool) -> list[do.StepsAction]:
        """Take what a boundary has cost. `is_warm`: a large state has found its memory ready."""
        news = self._loss_limit.note(self.due_s, now - self._saved_at, cost_s) if self._saved_at else None
        # Work outside boundaries at most doubles the time to the next one, since more of it accrues in that time.
        self._pace.note(cost_s + min(self._spent_s, cost_s), is_warm=is_warm, has_hosts=self._options.has_hosts)
        self._saved_at, self._spent_s = now, 0.0
        return [do.Say(news)] if news and self._rank == 0 else []

    # ---- the end ----

    def program_ends(
        self, status: int, *, has_raised: bool = False, has_left: bool = False, is_refused: bool = False
    ) -> list[do.StepsAction]:
        """Note that the program has ended with an exit status.

        Parameters
        ----------
        has_raised
            It has ended with an exception.
        has_left
            It has left a loop after one of its handlers of signals has run.
        is_refused
            All ranks have refused a checkpoint of another number of ranks.
        """
        self.phase = StepsPhase.OVER
        actions: list[do.StepsAction] = []
        if self.is_resuming and (status or is_refused):
            actions.append(do.AbandonResume(is_refused))
        if self._options.is_checked and not status and not self.is_resuming:
            return [do.EndCheck()]
        if has_left and not has_raised:
            # With another status it has called `sys.exit`, perhaps within a step in which other ranks wait for it.
            # `StopJob` returns only if its time has run out.
            self.phase = StepsPhase.STOPPING
            return [*actions, do.StopJob(waits=not status), do.Refuse(NOT_STOPPED)]
        if status:
            return [*actions, do.FailJob(status, self.is_resuming)]
        if self.is_resuming:
            return [*actions, do.Refuse(ENDED_EARLY)]
        self.phase = StepsPhase.FINISHING
        return [do.FlushFiles(), do.Meet(AT_THE_END, do.StepsVote())]

    def amend_stop(self, stopped: Stopped, reason: str | None) -> Stopped:
        """Return how a job ends that is stopped at a boundary. Any thread may call this.

        A job that cannot be saved, and has saved no step in this launch, fails. Otherwise it would ask to be queued
        again, and repeat the same steps forever.
        """
        if not self._failures or stopped.boundary > self._first_boundary:
            return stopped
        message = "NOT PROTECTED: the job was asked to stop, but could not save any of its steps"
        return stopped.as_failure(f"{message}: {reason}" if reason else message)
