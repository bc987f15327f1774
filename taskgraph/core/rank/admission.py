"""When the next epoch may begin: a stop, a checkpoint, a relaunch or the pause before a retry may hold it back."""

from __future__ import annotations

import time

from taskgraph.core.checkpoints.gate import Gate
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.rank.background import BackgroundThreads
from taskgraph.errors import EpochAborted
from taskgraph.ids import Epoch, Generation, Rank


class Admission:
    """Admits the epochs of one rank.

    Attributes
    ----------
    decision
        That of the generation in which the rank has last restored its tasks.
    """

    def __init__(self, rank: Rank, decision: Decision, gate: Gate, background: BackgroundThreads) -> None:
        self.decision = decision
        self.gate = gate
        self._rank = rank
        self._background = background
        self._timeline = background.timeline
        self._held_until = 0.0
        self._paused: Generation | None = None

    def hold(self, seconds: float) -> None:
        """Let no epoch begin for some time. The rank goes on answering messages, stops and failures."""
        self._held_until = time.monotonic() + seconds

    def begins(self, epoch: Epoch, committed: Epoch) -> bool:
        """See `Control.begins`."""
        # A job that records has shut the gate for its last checkpoint.
        is_open = self.gate.may_begin(epoch, committed) or self.decision.recording is not None
        if is_open and not (self._held_until and self._is_held()):
            if self._timeline.is_behind:
                self._timeline.epoch(epoch, time.time())
            return True

        listener, generation = self._background.listener, self.decision.generation
        if listener.ending() is not None or listener.decision(generation) is not None:
            raise EpochAborted
        is_pause = not is_open and self.gate.is_paused and not self.gate.is_shut and committed >= epoch
        if is_pause and self._paused != generation:
            self._paused = generation
            pause = Ending(status=1, message="paused", lost=True, is_asked_for=True, rank=self._rank, epoch=epoch)
            self._background.sidecar.ask_end(pause, etcd_keys.excluded_by_decision(generation))
        return False

    def needs_boundary(self) -> bool:
        """See `Control.needs_boundary`."""
        return self.gate.is_shut or self.gate.is_awaited or self.gate.is_paused

    def _is_held(self) -> bool:
        if time.monotonic() >= self._held_until or self.decision.recording is not None:
            self._held_until = 0.0
            return False
        self._background.account.beat()  # or the supervisor would take the wait for a hang
        return True
