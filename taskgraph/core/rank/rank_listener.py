"""Receive the events of a rank's sidecar.

Events arrive in the sidecar's thread, while the main thread may be busy. Decisions and the end of the job are therefore
stored until the main thread reads them. Other events are forwarded to callbacks at once.
"""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.etcd_keys import Checkpoints, JobRequest
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.tombstone import Tombstone
from taskgraph.core.rank.exit import exit_now
from taskgraph.ids import Generation

log = logging.getLogger(__name__)


class RankListener:
    """The `RecoveryListener` of a rank. It stores decisions and the end of the job for the main thread.

    Parameters
    ----------
    on_tombstone
        Called with each tombstone.
    print_ending
        Prints an `Ending` that no particular rank is responsible for printing.
    on_checkpoint
        Called with each record about checkpoints.
    on_pause
        Called when the job is asked to end this attempt at its next boundary.
    exit_for_relaunch
        Exits the process for a relaunch. Called with an `Ending` that the supervisor has requested.
    on_save
        Called if the user asks for a checkpoint.
    """

    def __init__(
        self,
        on_tombstone: Callable[[Tombstone], None],
        print_ending: Callable[[Ending], None],
        on_checkpoint: Callable[[Checkpoints], None],
        on_pause: Callable[[], None] = lambda: None,
        exit_for_relaunch: Callable[[Ending], None] = lambda ending: None,
        on_save: Callable[[], None] = lambda: None,
    ) -> None:
        self._on_pause, self._exit_for_relaunch, self._on_save = on_pause, exit_for_relaunch, on_save
        self._on_tombstone = on_tombstone
        self._on_checkpoint = on_checkpoint
        self._print = print_ending
        self._changed = threading.Condition()
        self._ending: Ending | None = None
        self._decided: tuple[Decision, History] | None = None
        self.decided_at = 0.0
        """When the newest decision was received, in seconds since 1970."""

    def on_end(self, ending: Ending) -> None:
        """Store the end of the job. Print it if no rank has done so, for example if etcd has lost its data."""
        if ending.is_asked_for:
            # Hold the lock until the process exits. The main thread blocks on it, and so makes no more MPI calls while
            # the other ranks exit.
            with self._changed:
                self._exit_for_relaunch(ending)
        if ending.message and ending.rank is None:
            self._print(ending)
        with self._changed:
            self._ending = ending
            self._changed.notify_all()

    def on_decision(self, decision: Decision, history: History) -> None:
        """Store a decision. It replaces an earlier one that was not adopted yet."""
        with self._changed:
            self._decided, self.decided_at = (decision, history), time.time()
            self._changed.notify_all()

    def exit_as_dead(self, tombstone: Tombstone, status: int) -> None:
        """Exit at once: this rank was declared dead, and its results no longer count."""
        log.warning("this rank is exiting: it was declared dead (%s); status %d", tombstone.describe(), status)
        exit_now(status)

    def on_tombstone(self, tombstone: Tombstone) -> None:
        """Forward the tombstone of dead ranks."""
        self._on_tombstone(tombstone)

    def on_checkpoint(self, record: Checkpoints) -> None:
        """Forward a record about checkpoints."""
        self._on_checkpoint(record)

    def on_request(self, request: JobRequest) -> None:
        """Forward a request for a pause or a checkpoint. Requests for stack traces are answered by the keeper."""
        if request is JobRequest.PAUSE:
            self._on_pause()
        elif request is JobRequest.SAVE:
            self._on_save()

    def ending(self, timeout_s: float = 0.0) -> Ending | None:
        """Return the job's `Ending`, or None if none arrives within `timeout_s`."""
        with self._changed:
            self._changed.wait_for(lambda: self._ending is not None, timeout_s)
            return self._ending

    def decision(self, after: Generation) -> tuple[Decision, History] | None:
        """Return the newest decision if its generation is above `after`, else None."""
        decided = self._decided
        return decided if decided is not None and decided[0].generation > after else None

    def ending_or_decision(self, after: Generation, timeout_s: float) -> Ending | tuple[Decision, History] | None:
        """Wait for the end of the job, or for a decision of a generation above `after`. Return None on timeout."""
        with self._changed:
            return self._changed.wait_for(lambda: self._ending or self.decision(after), timeout_s)
