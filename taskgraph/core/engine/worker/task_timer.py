"""Measure the time that each task of a rank spends in its processors, in successive windows."""

from __future__ import annotations

from collections.abc import Mapping

from taskgraph._native.channels.channel import EpochRunner
from taskgraph.ids import Epoch, TaskId

FIRST_WINDOW_S, WINDOW_S = 0.125, 0.5
"""The minimum length of a generation's first window, and the length up to which later ones double, in seconds."""
_LOOKS = 4
"""How often the clock is read per window. Epochs may slow down at any time, so counting them is not enough."""
_LONG_S = 100e-6
"""Tasks that take longer than this on average are timed in every epoch. For shorter ones, that would cost over 0.1
%."""
_FEW = 16
"""Shorter tasks are timed in this many epochs at the end of each window, unless the clock is read in every epoch
anyway."""


class TaskTimer:
    """Turns the runner's timing on and off during a generation, which begins at `boundary` and at the time `now`.

    Each rank follows its own clock. The ranks go through the epochs together, so their windows nearly coincide.

    Attributes
    ----------
    due
        The epoch after which `advance` has to be called.
    """

    def __init__(self, runner: EpochRunner, boundary: Epoch, now: float) -> None:
        self._runner = runner
        self._window_s, self._began = FIRST_WINDOW_S, now
        self._since = self.due = boundary
        self._looked, self._look_every = (boundary, now), 1
        self._seconds: Mapping[TaskId, float] = {}
        self._are_long = False
        runner.spent_ns = {}

    def advance(self, now: float) -> Mapping[TaskId, float] | None:
        """Continue after the epoch that was due. At the end of a window, return each task's mean time per epoch."""
        runner, boundary = self._runner, self.due + 1
        (first, then), self._looked = self._looked, (boundary, now)
        epoch_s, is_over = max(now - then, 1e-9) / (boundary - first), now - self._began >= self._window_s
        seconds = None
        if is_over and runner.spent_ns is not None:
            seconds = self._seconds = _means(runner.spent_ns, boundary - self._since)
            self._are_long = sum(seconds.values()) > _LONG_S * len(seconds)
            self._window_s, self._began = min(2 * self._window_s, WINDOW_S), now
            runner.spent_ns, is_over = None, False
        if runner.spent_ns is None and (is_over or self._are_long or epoch_s * _LOOKS >= self._window_s):
            self._since, runner.spent_ns = boundary, {}
        if not is_over:
            self._look_every = min(int(self._window_s / _LOOKS / epoch_s), 2 * self._look_every) or 1
        self.due += min(self._look_every, _FEW) if is_over else self._look_every
        return seconds

    def recent(self) -> Mapping[TaskId, float]:
        """Return the latest mean time per epoch of each task. Thread-safe."""
        spent_ns, epochs = self._runner.spent_ns, self._runner.entered - self._since
        return self._seconds if self._seconds or epochs < 1 else _means(dict(spent_ns or {}), epochs)


def _means(spent_ns: Mapping[TaskId, int], epochs: int) -> dict[TaskId, float]:
    return {task: nanoseconds / 1e9 / epochs for task, nanoseconds in spent_ns.items()}
