"""Time the processors of each task of a rank, window by window."""

from __future__ import annotations

from collections.abc import Mapping

from taskgraph._native.channels.channel import EpochRunner
from taskgraph.core.protocol.balance import FIRST_WINDOW, next_window
from taskgraph.ids import Epoch, TaskId

_LONG_S = 100e-6
"""Tasks of this mean length are timed in all epochs. For shorter ones that would cost more than a thousandth."""
_FEW = 16
"""Shorter ones are timed in so many epochs at the end of each window."""


class TaskTimer:
    """Turns the clock of the runner on and off, from the boundary at which a generation begins.

    Attributes
    ----------
    due
        The epoch after which `advance` has to be called.
    """

    def __init__(self, runner: EpochRunner, boundary: Epoch) -> None:
        self._runner = runner
        self._window = FIRST_WINDOW
        self._since = boundary
        self.due = self._last = boundary + FIRST_WINDOW - 1
        self._seconds: Mapping[TaskId, float] = {}
        runner.spent_ns = {}

    def advance(self) -> Mapping[TaskId, float] | None:
        """Go on after the epoch that was due. At the end of a window, return the mean time of each task in an epoch."""
        runner, boundary = self._runner, self.due + 1
        if runner.spent_ns is None:
            self._since, self.due, runner.spent_ns = boundary, self._last, {}
            return None
        seconds = self._seconds = _means(runner.spent_ns, boundary - self._since)
        self._window = next_window(self._window)
        self._last += self._window
        if self._window <= _FEW or sum(seconds.values()) > _LONG_S * len(seconds):
            self._since, self.due, runner.spent_ns = boundary, self._last, {}
        else:
            self.due, runner.spent_ns = self._last - _FEW, None
        return seconds

    def recent(self) -> Mapping[TaskId, float]:
        """Return the newest mean time of each task in an epoch; from any thread."""
        spent_ns, epochs = self._runner.spent_ns, self._runner.entered - self._since
        is_newer = spent_ns is not None and epochs >= (_FEW if self._seconds else 1)
        return _means(dict(spent_ns or {}), epochs) if is_newer else self._seconds


def _means(spent_ns: Mapping[TaskId, int], epochs: int) -> dict[TaskId, float]:
    return {task: nanoseconds / 1e9 / epochs for task, nanoseconds in spent_ns.items()}
