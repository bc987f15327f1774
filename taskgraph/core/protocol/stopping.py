"""How a job stops early: which boundary it writes, how long it waits for it, and what it says.

1. A job that is asked to stop writes its next boundary, and ends.
2. If that boundary does not come at once, the job first writes the one before. Its time may run out at any moment.
3. At the deadline it ends with what it has written.
4. A job that has no state yet goes on until it has. Only a second signal ends it.
5. If the checkpoint cannot be written, the job goes on and tries again. A second signal then ends it without one.
6. An epoch that the signal may have damaged is never finished. The job does not wait for it, and cannot go on either.
7. If the job finishes first, the request passes to the program's next job.

`Stop` decides all of that, for a job in one process and for the root of a larger one. They only carry it out.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Callable
from enum import Enum, auto
from typing import NamedTuple, TypeAlias

from taskgraph.core.program_needs import OF_GRAPHS, ProgramNeeds
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.core.protocol.etcd_keys import StopRequested
from taskgraph.ids import Epoch, Rank

WARNINGS = (signal.SIGUSR1, signal.SIGUSR2)
"""The signals by which a batch system announces the end of a job in good time."""
PATIENCE_S = 0.5
"""How long a job waits for its next boundary before it writes the one before, in seconds."""
TERM_S = 15.0
"""How long it waits at most after SIGTERM, in seconds. Slurm and Kubernetes send SIGKILL 30 s later."""
CALL_CUT_SHORT = (
    "the stop can wait no longer for a call of on_commit or committed on rank %s, so the next run repeats that call"
)
_DAMAGE = ", which may have ended its subprocesses too, so the work since its last snapshot is discarded"

Locate: TypeAlias = Callable[[Epoch], str | None]
"""Says where a job is at a boundary, such as ``"step 4"``. None: it has no state there."""


def epoch_at(boundary: Epoch) -> str:
    """Say where a graph program is at a boundary."""
    return f"epoch {boundary}"


def wait_after(number: int, left_s: float = math.inf) -> float:
    """Return how long a job may wait for its next boundary after a signal, in seconds.

    Parameters
    ----------
    left_s
        The time until the batch system ends the job. Half of it is for writing the checkpoint.
    """
    return min(math.inf if number in WARNINGS else TERM_S, max(left_s, 0) / 2)


def after_signal(rank: Rank, number: signal.Signals, count: int, *, is_damaged: bool) -> StopRequested:
    """Return the request of a rank that has received a signal, for the `count`-th time."""
    why = f"it received {number.name}"
    if not is_damaged:
        return StopRequested(rank, why, count, wait_after(number))
    return StopRequested(rank, why + _DAMAGE, count, wait_s=0.0, is_damaged=True)


def for_next_job(request: StopRequested) -> StopRequested:
    """Return what a request means for a later job, whose subprocesses the signal cannot have hit."""
    return StopRequested(request.rank, request.why.removesuffix(_DAMAGE), wait_s=request.wait_s)


class StopAction(Enum):
    """What a job does next that was asked to stop."""

    WRITE = auto()
    """Write a checkpoint of the boundary, and ask again."""
    GO_ON = auto()
    """Let the program pass the boundary, since it has no state there."""
    WAIT = auto()
    """Wait for the next boundary."""
    END = auto()


class StopOrder(NamedTuple):
    """An action, with the ending of the job if it is to end, and with what to tell the user if anything is new."""

    action: StopAction
    ending: Ending | None = None
    news: str | None = None


Amend: TypeAlias = Callable[[Ending, Epoch], Ending]
"""Returns the ending of a job that stops early, given the usual one and the boundary of its checkpoint."""


def in_turn(first: Amend, second: Amend) -> Amend:
    """Return a function that applies two amendments."""
    return lambda ending, boundary: second(first(ending, boundary), boundary)


def as_it_is(ending: Ending, boundary: Epoch) -> Ending:
    """Amend nothing."""
    return ending


class Stop:
    """A job that was asked to stop early.

    Parameters
    ----------
    request
        The first request.
    now
        The time, in seconds.
    timeout_s
        The option ``stop_timeout_s``.
    amend
        Has the last word on the ending of a job that has its checkpoint.

    Attributes
    ----------
    request
        The request that the ending names.
    deadline
        When the job no longer waits for its next boundary.
    is_repeated
        Whether a process has got a second signal.
    has_failed
        Whether a checkpoint could not be written since the request.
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
        self._said: set[bool] = set()
        self.deadline = now + timeout_s
        self.is_repeated = self.has_failed = self._is_damaged = False
        self.hear(request, now, None)

    def hear(self, request: StopRequested, now: float, newest: Name | None) -> Ending | None:
        """Take in a request, given the newest checkpoint. Return the ending of the job if it ends at once."""
        if request in self._heard:  # etcd may repeat it
            return None
        self._heard.add(request)
        self.is_repeated |= request.count > 1
        if request.is_damaged and not self._is_damaged:
            self.request, self._is_damaged = request, True
        self.deadline = min(self.deadline, now if self.is_repeated else now + request.wait_s)
        return self.ending_without_checkpoint(request.why, newest) if self.has_failed else None

    def decide(self, boundary: Epoch, newest: Name | None, now: float, *, is_there: bool) -> StopOrder:
        """Return what to do, given the last boundary and the newest checkpoint.

        Parameters
        ----------
        is_there
            Whether the program waits at that boundary. If not, it is in the epoch behind it.
        """
        if self._is_damaged and (self.has_failed or self._locate(boundary) is None):
            return StopOrder(StopAction.END, self.ending_without_checkpoint(self.request.why, newest))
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
        """Say why the job has not stopped yet, given its checkpoint. Return None if this has been said."""
        if (newest is None) in self._said:
            return None
        self._said.add(newest is None)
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
        return (
            f"{self._told}; {_saved(newest, self._locate)}. The job will wait up to {max(self.deadline - now, 0):.0f} "
            "s to save a later state; another signal ends it now"
        )

    def ending(self, checkpoint: Name) -> Ending:
        """Return the ending of the job, which has this checkpoint."""
        usual = Ending(status=STOPPED_EARLY, message=f"{self._told}; {_saved(checkpoint, self._locate)}")
        return self._amend(usual, checkpoint.boundary)

    def ending_without_checkpoint(self, why: str, newest: Name | None) -> Ending:
        """Return the ending of the job if it cannot go on, and its last state cannot be written."""
        resumes = "resumes from the last checkpoint" if newest is not None else "starts from the beginning"
        asked = self._told if self._is_damaged else f"the job was asked to stop a second time: {why}"
        message = f"{asked}; its last state could not be written, and the next run {resumes}"
        return Ending(status=1 if newest is None else STOPPED_EARLY, message=message)

    def without_snapshot(self, newest: Name | None, now: float) -> StopOrder:
        """Return what a job does during an epoch if it has no snapshot to write, given its newest checkpoint."""
        if newest is not None:
            return self.decide(newest.boundary, newest, now, is_there=False)
        if self.is_repeated or self._is_damaged:
            return StopOrder(StopAction.END, self.ending_without_checkpoint(self.request.why, None))
        return StopOrder(StopAction.WAIT)

    @property
    def _told(self) -> str:
        return f"rank {self.request.rank} was asked to stop the job: {self.request.why}"


NO_STEP = "the start of its loop"
"""What a `Locate` returns for a boundary before which no step was made."""


class Unrestorable(str):
    """What a `Locate` returns if a trial has shown that the state at a boundary cannot be restored."""


def _saved(checkpoint: Name, locate: Locate) -> str:
    if (where := locate(checkpoint.boundary)) == NO_STEP:
        return f"no step was saved, so the next run begins at {where}"
    if isinstance(where, Unrestorable):
        return f"the checkpoint at {where} was written, but the job is NOT PROTECTED, and a resume from it may fail"
    return f"the checkpoint is complete; run the same command to resume at {where}"


def saved_before_error(checkpoint: Name, locate: Locate) -> str:
    """Say what a job has saved that ends because of an error."""
    where = locate(checkpoint.boundary)
    work = "" if where == NO_STEP or isinstance(where, Unrestorable) else "the work so far is saved: "
    return f"{work}{_saved(checkpoint, locate)}; pass resume='never' to start over"
