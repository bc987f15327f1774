"""How a job stops early: which boundary it writes, how long it waits for it, and what it says.

1. A job that is asked to stop writes its next boundary, and ends.
2. If that boundary does not come at once, the job first writes the one before. Its time may run out at any moment.
3. At the deadline it ends with what it has written.
4. A job that has no state yet goes on until it has. Only a second signal ends it.
"""

from __future__ import annotations

import math
import signal
from collections.abc import Callable
from typing import TypeAlias

from taskgraph.ids import Epoch
from taskgraph.protocol.checkpoints import Name
from taskgraph.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.protocol.etcd_keys import StopRequested

PATIENCE_S = 0.5
"""How long a job waits for its next boundary before it writes the one before, in seconds."""
TERM_S = 15.0
"""How long it waits at most after SIGTERM, in seconds. Slurm and Kubernetes send SIGKILL 30 s later."""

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
    return min(math.inf if number == signal.SIGUSR1 else TERM_S, max(left_s, 0) / 2)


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

    Attributes
    ----------
    deadline
        When the job no longer waits for its next boundary.
    is_repeated
        Whether a process has got a second signal.
    has_failed
        Whether a checkpoint could not be written since the request.
    """

    def __init__(self, request: StopRequested, now: float, timeout_s: float, locate: Locate) -> None:
        self._request = request
        self._locate = locate
        self._heard: set[StopRequested] = set()
        self._said: set[bool] = set()
        self.deadline = now + timeout_s
        self.is_repeated = self.has_failed = False
        self.hear(request, now)

    def hear(self, request: StopRequested, now: float) -> bool:
        """Take in a request. Return False if it is known already: etcd may repeat it."""
        if request in self._heard:
            return False
        self._heard.add(request)
        self.is_repeated |= request.count > 1
        self.deadline = min(self.deadline, now if self.is_repeated else now + request.wait_s)
        return True

    def has_state(self, boundary: Epoch) -> bool:
        """Return True if a checkpoint of a boundary would save any work."""
        return self._locate(boundary) is not None

    def news(self, newest: Name | None, now: float, *, uses_steps: bool = False) -> str | None:
        """Say why the job has not stopped yet, given its checkpoint. Return None if this has been said."""
        if (newest is None) in self._said:
            return None
        self._said.add(newest is None)
        if newest is None and uses_steps:
            return (
                f"{self._told}, but its loop over tg.steps has not saved a state yet. It stops as soon as it has one; "
                "another signal ends it now"
            )
        if newest is None:
            return (
                f"{self._told}, but the function has not reached a loop over comm.steps, so it has no state to save. "
                "It stops at its first step; another signal ends it now. A loop over range is not protected"
            )
        return (
            f"{self._told}; {_saved(newest, self._locate)}. The job waits up to {max(self.deadline - now, 0):.0f} s "
            "to save a later state; another signal ends it now"
        )

    def ending(self, checkpoint: Name) -> Ending:
        """Return the ending of the job, which has this checkpoint."""
        return Ending(status=STOPPED_EARLY, message=f"{self._told}; {_saved(checkpoint, self._locate)}")

    def ending_without_checkpoint(self, why: str, newest: Name | None) -> Ending:
        """Return the ending of the job after a second request, if its last state cannot be written."""
        resumes = "resumes from the last checkpoint" if newest is not None else "starts from the beginning"
        message = (
            f"the job was told to end again: {why}; its last state could not be written, and the next run of this name "
            f"{resumes}"
        )
        return Ending(status=1 if newest is None else STOPPED_EARLY, message=message)

    def ending_without_state(self) -> Ending:
        """Return the ending of the job after a second request, if it has no state."""
        return Ending(status=1, message="the job was told to end again, and has no state to save")

    @property
    def _told(self) -> str:
        return f"rank {self._request.rank} was told to end the job: {self._request.why}"


def _saved(checkpoint: Name, locate: Locate) -> str:
    where = locate(checkpoint.boundary)
    return f"the checkpoint is complete, and the next run of this name resumes from it, at {where}"


def saved_before_error(checkpoint: Name, locate: Locate) -> str:
    """Say what a job has saved that ends because of an error."""
    return f"the work so far is saved: {_saved(checkpoint, locate)}; resume='never' starts afresh"
