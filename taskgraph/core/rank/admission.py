"""Decide when a rank's next epoch may begin.

An epoch is held back if the job has to stop at a boundary (for a checkpoint, an early stop or a relaunch), or during
the delay before a retry. The `Gate` handles the stops at a boundary. This module adds the delay, and ends the attempt
once the job has reached the boundary at which it pauses for a relaunch.
"""

from __future__ import annotations

import time

from taskgraph._native.epochs.gate import Gate
from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.rank.background import BackgroundThreads
from taskgraph.errors import EpochAborted
from taskgraph.ids import Epoch, Generation, Rank


class Admission:
    """Decides for one rank whether its next epoch may begin.

    Attributes
    ----------
    decision
        The decision of the generation in which the rank last restored its tasks.
    """

    def __init__(self, rank: Rank, decision: Decision, gate: Gate, background: BackgroundThreads) -> None:
        self.decision = decision
        self.gate = gate
        self._rank = rank
        self._background = background
        self._timeline = background.timeline
        self._held_until = 0.0
        self._paused: Generation | None = None

    def resumed(self, decision: Decision) -> None:
        """Note that the rank has restored its tasks in a generation. The timeline wants to hear of its first epochs."""
        self.decision, self.gate.is_guarded = decision, True

    def hold(self, seconds: float) -> None:
        """Keep new epochs from beginning for `seconds`. The rank still responds to messages, stops and failures."""
        self._held_until, self.gate.is_guarded = time.monotonic() + seconds, True

    def begins(self, epoch: Epoch, committed: Epoch) -> bool:
        """See `Control.begins`."""
        # A generation that records a replay ignores the gate, which is still shut from the job's last checkpoint.
        is_open = self.gate.may_begin(epoch, committed) or self.decision.recording is not None
        if is_open and not (self._held_until and self._is_held()):
            if self._timeline.is_behind:
                self._timeline.epoch(epoch, time.time())
            self.gate.is_guarded = self._timeline.is_behind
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
        self._background.account.beat()  # otherwise the supervisor would mistake the wait for a hang
        return True
