"""Decide how a job stops early: which boundary it saves, how long it waits for that boundary, and what it reports.

1. A job that is asked to stop writes a checkpoint of its next boundary, and ends.
2. If that boundary is not reached promptly, the job first writes a checkpoint of the previous boundary, because it may
   be killed at any moment.
3. At the deadline, the job ends with the checkpoint that it has.
4. A job that has no state to save yet continues until it has some. Only a second signal ends it sooner.
5. If the checkpoint cannot be written, the job continues and tries again. A second signal then ends it without a
   checkpoint.
6. The signal may also have killed subprocesses that the current epoch depends on. Such a *damaged* epoch is never
   finished, so the job neither waits for the next boundary nor continues.
7. If the job finishes before it can stop, the request is passed on to the program's next job.

`Stop` makes these decisions, both for a job in a single process and for the root of a larger job. Its callers only
execute them.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Callable
from enum import Enum, auto
from typing import TypeAlias

from taskgraph.core.program_needs import OF_GRAPHS, ProgramNeeds
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import Epoch, Rank

WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""The signals with which a batch system gives advance warning of a job's time limit."""
PATIENCE_S = 0.5
"""The seconds that a job waits for its next boundary before it writes a checkpoint of the previous one (rule 2)."""
TERM_S = 15.0
"""The most seconds that a job waits for its next boundary after SIGTERM. Slurm and Kubernetes kill it after 30 s."""
CALL_CUT_SHORT = (
    "the stop can wait no longer for a call of on_commit or committed on rank %s, so the next run repeats that call"
)
SAME_COMMAND = "the same command"
_DAMAGE = ", which may have ended its subprocesses too, so the work since its last snapshot is discarded"

Locate: TypeAlias = Callable[[Epoch], str | None]
"""Describes a boundary for the user, such as ``"step 4"``. Returns None if the job has no state to save there."""


@dataclass(frozen=True, slots=True)
class StopRequested:
    """A rank was asked to stop the job early, with a checkpoint to resume from.

    Attributes
    ----------
    count
        How many times the rank has been asked to stop.
    wait_s
        How long the job may wait for its next boundary, in seconds.
    is_damaged
        Whether the rank will not finish its epoch, because the signal that requested the stop may also have killed the
        rank's subprocesses.
    """

    rank: Rank
    why: str
    count: int = 1
    wait_s: float = math.inf
    is_damaged: bool = False


def epoch_at(boundary: Epoch) -> str:
    """Describe a boundary of a graph for the user. This is the `Locate` function of graphs."""
    return f"epoch {boundary}"


def wait_after(number: int, left_s: float = math.inf) -> float:
    """Return how many seconds a job may wait for its next boundary after receiving the signal `number`.

    Parameters
    ----------
    left_s
        The time until the batch system kills the job. Half of it is reserved for writing the checkpoint.
    """
    return min(math.inf if number in WARNINGS else TERM_S, max(left_s, 0) / 2)


def after_signal(rank: Rank, number: signal.Signals, count: int, *, is_damaged: bool) -> StopRequested:
    """Return the stop request of a rank that has received a signal for the `count`-th time."""
    why = f"it received {number.name}"
    if not is_damaged:
        return StopRequested(rank, why, count, wait_after(number))
    return StopRequested(rank, why, count, wait_s=0.0, is_damaged=True)


def cause_of(request: StopRequested) -> str:
    """Return why a rank was asked to stop, and what that has cost."""
    return request.why + _DAMAGE if request.is_damaged else request.why


def for_next_job(request: StopRequested) -> StopRequested:
    """Return the request to pass on to the program's next job.

    That job is not damaged (rule 6), because its subprocesses did not exist when the signal arrived.
    """
    return StopRequested(request.rank, request.why, wait_s=request.wait_s)


class StopAction(Enum):
    """The next thing to do for a job that was asked to stop."""

    WRITE = auto()
    """Write a checkpoint of the boundary, and then call `Stop.decide` again."""
    GO_ON = auto()
    """Let the program continue past the boundary, since it has no state to save there."""
    WAIT = auto()
    """Wait for the next boundary."""
    END = auto()


class StopOrder(NamedTuple):
    """An action, with the job's `ending` if the action is `END`, and any message for the user (`news`)."""

    action: StopAction
    ending: Ending | None = None
    news: str | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class Stopped:
    """How a job ends that stops with a checkpoint, before that is put into one message.

    Attributes
    ----------
    boundary
        The boundary of the checkpoint.
    outcome
        What has happened, without the advice on how to resume.
    resumes_at
        Where `command` would resume. If it is empty, the message gives no such advice.
    status, lost
        As in `Ending`.
    """

    boundary: Epoch
    outcome: str
    resumes_at: str = ""
    command: str = SAME_COMMAND
    status: int = STOPPED_EARLY
    lost: bool = False

    def as_failure(self, outcome: str, *, lost: bool = False) -> Stopped:
        """Return a failure in place of this stop. It does not advise to resume."""
        return Stopped(boundary=self.boundary, outcome=outcome, status=1, lost=lost)

    def ending(self) -> Ending:
        """Return the ending of the job."""
        return Ending(status=self.status, message=self.outcome + _advice(self.resumes_at, self.command), lost=self.lost)


Amend: TypeAlias = Callable[[Stopped], Stopped]
"""A hook that adjusts the ending of a job that stops early."""


def in_turn(first: Amend, second: Amend) -> Amend:
    """Return a function that applies two amendments."""
    return lambda stopped: second(first(stopped))


def as_it_is(stopped: Stopped) -> Stopped:
    """Return `stopped` unchanged. This is the default `Amend` hook."""
    return stopped


class Stop:
    """The state machine of a job that was asked to stop early.

    Parameters
    ----------
    request
        The first request.
    now
        The current time, in seconds.
    timeout_s
        The option ``stop_timeout_s``.
    amend
        Adjusts the ending of a job that stops with a checkpoint.

    Attributes
    ----------
    request
        The request that the ending names.
    deadline
        The time at which the job stops waiting for its next boundary.
    is_repeated
        Whether any process has received a second signal.
    has_failed
        Whether an attempt to write a checkpoint has failed since the request.
    """

    def __init__(
        self,
        request: StopRequested,
        now: float,
        timeout_s: float,
        locate: Locate,
        amend: Amend = as_it_is,
        needs: ProgramNeeds = OF_GRAPHS,
    ) -> None:
        self.request, self._locate, self._amend, self._needs = request, locate, amend, needs
        self._heard: set[StopRequested] = set()
        self._reported: set[bool] = set()
        self.deadline = now + timeout_s
        self.is_repeated = self.has_failed = self._is_damaged = False
        self.hear(request, now, None)

    def hear(self, request: StopRequested, now: float, newest: Name | None) -> Ending | None:
        """Handle a stop request, given the `newest` checkpoint. Return an ending if the job must end immediately."""
        if request in self._heard:  # etcd may deliver the same request twice
            return None
        self._heard.add(request)
        self.is_repeated |= request.count > 1
        if request.is_damaged and not self._is_damaged:
            self.request, self._is_damaged = request, True
        self.deadline = min(self.deadline, now if self.is_repeated else now + request.wait_s)
        return self.ending_without_checkpoint(cause_of(request), newest) if self.has_failed else None

    def decide(self, boundary: Epoch, newest: Name | None, now: float, *, is_there: bool) -> StopOrder:
        """Return what to do next, given the last `boundary` that the job has reached and its `newest` checkpoint.

        Parameters
        ----------
        is_there
            Whether the program is waiting at `boundary`. If not, it is running the following epoch.
        """
        if self._is_damaged and (self.has_failed or self._locate(boundary) is None):
            return StopOrder(StopAction.END, self.ending_without_checkpoint(cause_of(self.request), newest))
        if self._locate(boundary) is None:
            if self.is_repeated:
                ending = Ending(status=1, message="the job was asked to stop a second time, and has no state to save")
                return StopOrder(StopAction.END, ending)
            return StopOrder(StopAction.GO_ON, news=None if is_there else self._news(None, now))
        if newest is None or newest.boundary < boundary:
            return StopOrder(StopAction.WRITE)
        if is_there or now >= self.deadline:
            return StopOrder(StopAction.END, self.ending(newest))
        return StopOrder(StopAction.WAIT, news=self._news(newest, now))

    def _news(self, newest: Name | None, now: float) -> str | None:
        """Return a message on why the job has not stopped yet, or None if this reason has been reported already."""
        if (newest is None) in self._reported:
            return None
        self._reported.add(newest is None)
        if newest is None and self._needs.calls_engine:
            return (
                f"{self._told}, but its loop over tg.steps has not saved any state yet. It will stop as soon as it "
                "has; another signal ends it now"
            )
        if newest is None:
            return (
                f"{self._told}, but the function has not reached a loop over comm.steps, so it has no state to save. "
                "It will stop at its first step; another signal ends it now. A loop over range is not protected"
            )
        saved, resumes_at = _saved(newest, self._locate)
        return (
            f"{self._told}; {saved}{_advice(resumes_at)}. The job will wait up to {max(self.deadline - now, 0):.0f} "
            "s to save a later state; another signal ends it now"
        )

    def ending(self, checkpoint: Name) -> Ending:
        """Return the ending of a job that stops with `checkpoint`."""
        saved, resumes_at = _saved(checkpoint, self._locate)
        outcome = f"{self._told}; {saved}"
        usual = Stopped(boundary=checkpoint.boundary, outcome=outcome, resumes_at=resumes_at)
        return self._amend(usual).ending()

    def ending_without_checkpoint(self, why: str, newest: Name | None) -> Ending:
        """Return the ending of a job that has to stop although its latest state cannot be written."""
        resumes = "resumes from the last checkpoint" if newest is not None else "starts from the beginning"
        asked = self._told if self._is_damaged else f"the job was asked to stop a second time: {why}"
        message = f"{asked}; its last state could not be written, and the next run {resumes}"
        return Ending(status=1 if newest is None else STOPPED_EARLY, message=message)

    def without_snapshot(self, newest: Name | None, now: float) -> StopOrder:
        """Return what to do during an epoch if the job has no snapshot to write, given its `newest` checkpoint."""
        if newest is not None:
            return self.decide(newest.boundary, newest, now, is_there=False)
        if self.is_repeated or self._is_damaged:
            return StopOrder(StopAction.END, self.ending_without_checkpoint(cause_of(self.request), None))
        return StopOrder(StopAction.WAIT)

    @property
    def _told(self) -> str:
        return f"rank {self.request.rank} was asked to stop the job: {cause_of(self.request)}"


NO_STEP = "the start of its loop"
"""The result of a `Locate` function for a boundary that precedes the first step."""


class Unrestorable(str):
    """Marks the result of a `Locate` function if a trial restore of the state at that boundary has failed."""


def _saved(checkpoint: Name, locate: Locate) -> tuple[str, str]:
    """Return what a checkpoint has saved, and where the next run resumes if that is worth advising."""
    if (where := locate(checkpoint.boundary)) == NO_STEP:
        return f"no step was saved, so the next run begins at {where}", ""
    if isinstance(where, Unrestorable):
        return f"the checkpoint at {where} was written, but the job is NOT PROTECTED, and a resume from it may fail", ""
    return "the checkpoint is complete", str(where)


def _advice(resumes_at: str, command: str = SAME_COMMAND) -> str:
    return f"; run {command} to resume at {resumes_at}" if resumes_at else ""


def saved_before_error(checkpoint: Name, locate: Locate) -> str:
    """Return a note for the user on the `checkpoint` that a job wrote before it ended with an error."""
    saved, resumes_at = _saved(checkpoint, locate)
    work = "the work so far is saved: " if resumes_at else ""
    return f"{work}{saved}{_advice(resumes_at)}. To keep that work after an edit, pass resume='changed'"
