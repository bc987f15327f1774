"""When the next checkpoint is due, and how long to wait for a store that does not answer."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

from taskgraph.config import Config
from taskgraph.core.checkpoints.deadline import DEADLINE
from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER
from taskgraph.core.protocol.checkpoints import MARGIN_S, Name, interval_s, lead_s
from taskgraph.core.protocol.ending import Ending
from taskgraph.ids import Epoch

log = logging.getLogger(__name__)

POLL_S = 0.05
FIRST_S = 10.0
"""When the first checkpoint is written to measure its cost, in seconds after the start of a generation."""
NEVER_S = 1e9
"""The interval of a job whose program asks for each checkpoint."""
LIMIT_S = 600.0
"""The longest wait after a failure. Ranks may take as long to write the files of a safe boundary. In seconds."""
_FIRST_WAIT_S = 5.0
END_S = 10.0
"""How long the end of the job waits for a store that makes no progress, in seconds."""
JOIN_S = 0.2
"""How long the end of the job waits for the thread before it looks at the progress again, in seconds."""

NOT_FINAL = "THE FINAL STATE WAS NOT SAVED: %s. The next run of this job may resume from its last checkpoint"


class AdvanceNotice:
    """How far ahead a requested boundary must lie, so that all ranks hear of it while they still have its snapshots."""

    def __init__(self) -> None:
        self.seconds = 0.1
        self._measured_at, self._epoch, self._epochs_per_s = 0.0, 0, 0.0

    @property
    def epochs(self) -> int:
        """The notice in epochs, at the job's recent speed."""
        return math.ceil(self.seconds * self._epochs_per_s)

    def measure(self, epoch: Epoch, now: float) -> None:
        """Note in which epoch the job is."""
        if now - self._measured_at >= 4 * POLL_S:
            self._epochs_per_s = max(epoch - self._epoch, 0) / (now - self._measured_at)
            self._measured_at, self._epoch = now, epoch

    def lengthen(self) -> None:
        """Give more notice, since a request has come too late."""
        self.seconds = min(2 * self.seconds, 10.0)


class CheckpointSchedule:
    """The time at which the next checkpoint is due: it depends on what the last one has cost, and on failures.

    Parameters
    ----------
    clock
        A monotonic clock, in seconds.
    seconds_left
        Returns the time until the batch system ends the job.

    Attributes
    ----------
    due
        When the next checkpoint is due.
    cost_s
        How long the last checkpoint took, in seconds; None if there was none.
    failures
        The number of failures since the last complete checkpoint.
    """

    def __init__(
        self, config: Config, clock: Callable[[], float], seconds_left: Callable[[], float] = DEADLINE.seconds_left
    ) -> None:
        self._config = config
        self._seconds_left = seconds_left
        self._longest_s: float | None = None
        self._first: tuple[float, Epoch] | None = None
        self._last_call_at = -math.inf
        self._clock = clock
        self.due = 0.0
        self.cost_s: float | None = None
        self.failures = 0

    def begin(self) -> None:
        """Schedule the first checkpoint of a generation."""
        first_s = max(FIRST_S, DEFAULT_FOLDER.wait_s if self._config.has_default_checkpoint else 0.0)
        first_s = min(first_s, self._config.checkpoint_every_s or first_s)
        first_s = NEVER_S if self._config.checkpoint_every_s == NEVER_S else first_s
        self.due = self._clock() + (first_s if self.cost_s is None else self._interval_s(self.cost_s))

    def completed(self, began: float) -> None:
        """Schedule the next checkpoint after a complete one, which was begun at this time."""
        self.cost_s = self._clock() - began
        self._longest_s = max(self._longest_s or 0.0, self.cost_s)
        self.due = began + self._interval_s(self.cost_s)
        self.failures = 0

    def is_last_call(self, epoch: Epoch) -> bool:
        """Return True if a checkpoint has to be asked for now to be complete before the time limit.

        That is the case once, and again if a measured cost or a longer limit has moved this moment into the future.
        """
        now, left_s = self._clock(), self._seconds_left()
        since, first = self._first = self._first or (now, epoch)
        if left_s == math.inf:
            return False
        epoch_s = (now - since) / max(epoch - first, 1)
        due = now + left_s - lead_s(self._longest_s, epoch_s, now - since + left_s)
        if now < due or due < self._last_call_at + MARGIN_S:
            return False
        self._last_call_at = now
        return True

    def _interval_s(self, cost_s: float) -> float:
        if self._config.checkpoint_every_s is not None:
            return self._config.checkpoint_every_s
        return interval_s(cost_s, self._config.mtbf_s) if self._config.checkpoint_every == "auto" else 0.0

    def failed(self, boundary: Epoch | None, why: object, newest: Name | None, *, stops: bool) -> Ending | None:
        """Warn that a checkpoint was not written. Schedule the next attempt, later after each failure in a row.

        Parameters
        ----------
        stops
            Whether the job was told to end, and only waits for this checkpoint.

        Returns
        -------
        Ending or None
            The end of a job that must not go on without checkpoints.
        """
        self.failures += 1
        wait_s = min(_FIRST_WAIT_S * 2.0 ** (self.failures - 1), LIMIT_S)
        self.due = self._clock() + wait_s
        if self._config.has_default_checkpoint and (message := DEFAULT_FOLDER.failed(why)):
            return Ending(status=1, message=message)
        log.log(
            logging.INFO if self._config.has_default_checkpoint and not stops else logging.WARNING,
            "NO CHECKPOINT of snapshot %s: %s. The job continues%s; the newest complete checkpoint is %s; the next "
            "attempt is in %.0f s",
            boundary,
            why,
            ", and another signal ends it without a checkpoint" if stops else "",
            newest or "none",
            wait_s,
        )
        return None
