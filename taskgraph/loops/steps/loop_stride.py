"""Decide before which steps the ranks meet. All ranks compute the same.

The program's messages are invisible, so nobody can ask who waits for whom. Instead the ranks agree at each meeting on
the step before which they meet again.
"""

from __future__ import annotations

import math
from dataclasses import field

from taskgraph.core.protocol.pacing import Pace
from taskgraph.data_classes import dataclass

MEETING_S = 0.5
"""The time between two meetings if steps are short, in seconds. A signal may have to wait this long."""
GROWTH = 4
"""The number of steps between two meetings grows at most by this factor: the first steps may be the fastest."""
PLAIN_S = 10.0
"""The loops within a longer step are saved, whatever that costs: a stop cannot wait for its end."""


@dataclass(slots=True)
class Stride:
    """The steps of a loop between two meetings.

    Attributes
    ----------
    steps, left
        Their number, and how many of them are still to come.
    began
        When the first of them began, by `time.monotonic`.
    inner_s
        What the loops within them have cost to begin and to end, in seconds.
    """

    began: float
    steps: int = 1
    left: int = 1
    inner_s: float = 0.0
    _inner: Pace = field(default_factory=lambda: Pace(first=1, recent=2))

    def pays_for_inner(self, took_s: float, period_s: float = math.inf) -> bool:
        """Return whether steps that take `took_s` pay for saving the loops within them. Ranks may disagree."""
        if self.inner_s:
            self._inner.note(self.inner_s)
            self.inner_s = 0.0
        return took_s >= min(self._inner.due_s, PLAIN_S, period_s / 4)

    def next(self, took_s: float, now: float, period_s: float = math.inf) -> None:
        """Begin the next stride, given how long this one has taken on the slowest rank, and how often to save."""
        aim_s = min(MEETING_S, period_s / 4)
        self.steps = max(1, min(GROWTH * self.steps, int(self.steps * aim_s / max(took_s, 1e-9))))
        self.left, self.began = self.steps, now

    def end_within(self, steps: int) -> None:
        """Let this stride end after at most `steps` more steps."""
        spare = max(self.left - steps, 0)
        self.steps, self.left = self.steps - spare, self.left - spare
