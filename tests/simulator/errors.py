"""Tasks that raise exceptions, the real `Rollbacks` of each rank, and the invariants of retries and recordings."""

from __future__ import annotations

import random
from dataclasses import replace
from enum import Enum
from typing import TYPE_CHECKING, NamedTuple

from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.reasons import Retry
from taskgraph.core.protocol.rollback import (
    End,
    Failure,
    FailureDue,
    GoBack,
    Rollbacks,
    SaveAndRecord,
    Situation,
    Verdict,
    first_error,
)
from tests.simulator.parts import Rank

if TYPE_CHECKING:
    from tests.simulator.schedules import Schedule
    from tests.simulator.world import World

SECOND = 10.0
"""A second of a pause or an outage, in the simulator's time. Five rollbacks alone take less than an outage."""
OUTAGE_S, REPLAY_TIMEOUT_S = 30, 60
MESSAGE = "a task has raised"


class Cause(Enum):
    """Why tasks raise."""

    GLITCHES = "one retry helps, and another glitch follows once the job has made progress"
    OUTAGE = "a server is away for half a minute"
    BUG = "one epoch always fails"
    WANDERING = "two epochs fail in turn"


class Raising(NamedTuple):
    """Which tasks raise from which epoch on, the options of the job, and a rank with unprotected state or -1."""

    cause: Cause
    tasks: tuple[int, ...]
    epoch: int
    retries: int
    records: bool
    unprotected: int


def with_errors(plan: Schedule) -> Schedule:
    """Return a schedule in which tasks raise. It has just enough retries for a cause that passes."""
    rng = random.Random(f"errors {plan.seed}")
    cause = rng.choice(list(Cause))
    raising = Raising(
        cause,
        tasks=tuple(rng.sample(range(plan.tasks), rng.randint(1, plan.tasks))),
        epoch=rng.randrange(plan.epochs - 1),
        retries={Cause.GLITCHES: 1, Cause.OUTAGE: 5}.get(cause, rng.randint(0, 3)),
        records=rng.random() < 0.6,
        unprotected=rng.randrange(plan.ranks) if rng.random() < 0.15 else -1,
    )
    return replace(plan, raising=raising, mismatch_at=-1)


class Errors:
    """The exceptions of all ranks."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._plan = world.schedule.raising or Raising(Cause.BUG, (), 0, 0, False, -1)
        self._outage_ends: float | None = None
        self._retries = 0

    def adopt(self, rank: Rank, decision: Decision) -> None:
        """Let a rank enter a generation."""
        world, plan, recording = self._world, self._plan, decision.recording
        if rank.rollbacks is None:
            rank.rollbacks = Rollbacks(world.checks.decisions[0], retries=plan.retries, records=plan.records)
        rank.rollbacks.adopt(decision)
        if recording is not None and decision.layout.primary(recording.task) == rank.number:
            world.after(REPLAY_TIMEOUT_S * SECOND, self._end, rank, first_error(recording, "too late"), ())

    def restoring(self, rank: Rank) -> bool:
        """Begin the pause of a retry. Return False if the rank refuses the retry."""
        try:
            pause = SECOND * rank.rollbacks.restoring(is_protected=rank.number != self._plan.unprotected)
        except FailureDue as due:
            self.fail(rank, due.failure)
            return False
        if pause:
            rank.held_until = self._world.now + pause
            self._world.after(pause, self._world.main.poll, rank)
        return True

    def interrupts(self, rank: Rank, tasks: tuple[int, ...], epoch: int) -> bool:
        """Return True if the epoch of a rank ends with an exception, or with the replay that the job records."""
        recording = rank.rollbacks.recording
        if recording is not None and recording.task in tasks and recording.epoch == epoch:
            self._carry_out(rank, rank.rollbacks.recorded("recorded"))
            return True
        for task in tasks:
            if task in self._plan.tasks and self._raises(rank, epoch):
                self.fail(rank, Failure(Ending(status=1, message=MESSAGE, task=task, epoch=epoch), task, epoch, 0))
                return True
        return False

    def _raises(self, rank: Rank, epoch: int) -> bool:
        plan, last = self._plan, rank.member.decision.retry
        if plan.cause is Cause.GLITCHES and last is not None:
            return epoch > last.epoch and rank.member.safe > last.boundary
        if plan.cause is Cause.WANDERING and last is not None:
            return epoch >= plan.epoch + last.total % 2
        if plan.cause is Cause.OUTAGE and epoch == plan.epoch:
            self._outage_ends = self._outage_ends or self._world.now + OUTAGE_S * SECOND
            return self._world.now < self._outage_ends
        return epoch == plan.epoch

    def fail(self, rank: Rank, failure: Failure) -> None:
        """Handle an exception on a rank."""
        self._world.log("rank %d fails: %s", rank.number, failure.ending.describe())
        situation = Situation(rank.member.committed, rank.member.safe, rank.number != self._plan.unprotected)
        self._carry_out(rank, rank.rollbacks.failed(failure, situation))

    def _carry_out(self, rank: Rank, verdict: Verdict) -> None:
        generation = rank.member.generation
        match verdict:
            case GoBack(reason):
                rank.stride.ask_move(generation, reason)
            case SaveAndRecord():
                rank.stride.ask_move(generation, verdict.reason("saved"))
            case End(ending, saves):
                if saves and rank.member.decision.recording is not None:
                    self._world.checks.bad("a job that records writes a checkpoint")
                self._end(rank, ending, etcd_keys.must_be_current(rank.number, generation))
        self._world.main.interrupt(rank)

    def _end(self, rank: Rank, ending: Ending, absent: tuple[str, ...]) -> None:
        if rank.runs:
            self._world.sidecars.transact(rank.sidecar, etcd_keys.end_job(ending, absent))

    # ---- invariants ----

    def check_decision(self, decision: Decision) -> None:
        """Check that a bug gets no more retries than the option allows, whoever dies meanwhile."""
        self._retries += isinstance(decision.reason, Retry)
        if self._plan.cause is Cause.BUG and self._retries > self._plan.retries:
            self._world.checks.bad("one epoch is retried too often", str(self._retries))

    def check_epoch(self, rank: Rank) -> None:
        """Check a rank that begins an epoch."""
        decision = rank.member.decision
        if rank.number == self._plan.unprotected and decision.retry is not None and decision.recording is None:
            self._world.checks.bad("a rank with unprotected state takes part in a retry", str(rank.number))

    def check_ending(self, ending: Ending) -> None:
        """Check the end of the job."""
        world, plan, bad = self._world, self._plan, self._world.checks.bad
        passes = plan.cause is Cause.OUTAGE or (plan.cause is Cause.GLITCHES and not world.stats["undone"])
        if ending.message == MESSAGE and passes and plan.unprotected < 0:
            bad("an error that passes ends the job", ending.describe())
        if (recording := world.newest().recording) is None or ending.lost:
            return
        world.stats["replays too late"] += "too late" in ending.saved
        if (ending.message, ending.task, ending.epoch) != (MESSAGE, recording.task, recording.epoch):
            bad("a job that records does not end with its first error", ending.describe())
        if plan.cause is Cause.BUG and MESSAGE in ending.saved:
            bad("the error of another task prevents the replay", ending.saved)
