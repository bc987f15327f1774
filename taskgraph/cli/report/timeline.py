"""The course of a run on an axis of seconds, without the pauses before its resumes."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import pairwise
from typing import NamedTuple

from taskgraph.core.record.model import Event, Point, Record

INTERRUPTIONS = ("failure", "relaunch", "resume", "move")
_ENOUGH_STEPS = 20
"""The steps that a stretch should have. With fewer, one extra step would look like a change of speed."""
_FEWEST_STRETCHES = 20


class Span(NamedTuple):
    """A part of the axis, and the steps per second within it."""

    start_s: float
    stop_s: float
    speed: float


class TimelinePlot:
    """The times of a record as seconds of running. Days in a queue would leave no room for the hours of work."""

    def __init__(self, record: Record) -> None:
        self._record = record
        self._pauses = [_pause_before(record, event) for event in record.events if event.kind == "resume"]

    def seconds(self, at: float) -> float:
        """Return for how long the job had run at some time."""
        paused_s = sum(min(at, stop) - start for start, stop in self._pauses if at > start)
        return max(at - self._record.began_at - paused_s, 0.0)

    def span(self, event: Event) -> tuple[float, float]:
        """Return where an event begins and ends."""
        return self.seconds(event.at - event.cost_s), self.seconds(event.at)

    def stretches(self) -> list[Span]:
        """Return the speed from the first point of the history to the last one."""
        found = []
        for first, last in self._ends_of_stretches():
            start_s, stop_s = self.seconds(first.at), self.seconds(last.at)
            if stop_s > start_s:
                found.append(Span(start_s, stop_s, max(last.steps - first.steps, 0) / (stop_s - start_s)))
        return found

    def _ends_of_stretches(self) -> Iterator[tuple[Point, Point]]:
        points = self._record.history
        if not points:
            return
        enough = max(min(_ENOUGH_STEPS, (points[-1].steps - points[0].steps) // _FEWEST_STRETCHES), 1)
        stops = [event.at for event in self._record.events if event.kind in INTERRUPTIONS]
        first = points[0]
        for before, point in pairwise(points):
            if point.steps < before.steps or any(before.at < at <= point.at for at in stops):
                yield first, before
                yield before, point
                first = point
            elif point.steps - first.steps >= enough:
                yield first, point
                first = point
        yield first, points[-1]


def _pause_before(record: Record, resume: Event) -> tuple[float, float]:
    """Return the last sign of life before a resume, and the beginning of the resume."""
    stop = resume.at - resume.cost_s
    signs = [*(point.at for point in record.history), *(event.at for event in record.events if event is not resume)]
    return max((at for at in signs if at < stop), default=stop), stop
