"""Estimate how much time failures have cost a job: the time that it took, minus what its steps take at full strength.

A *step* is the job's unit of progress: an epoch, or a step of a loop. The *load* is the number of tasks on the busiest
launcher slot, and the job is at *full strength* when its load is the lowest that the run has had.

Only the time after a failure is compared with full strength: first until the job has got further than it was before the
failure, and then for as long as its load stays higher. This single comparison covers repeated steps, the setup code
before the loop, relaunches and slower steps.
"""

from __future__ import annotations

from dataclasses import field

from taskgraph.data_classes import dataclass
from taskgraph.ids import Rank

WINDOW_S = 30.0
"""The time per step is averaged over roughly this many seconds."""
MEASURED_S = 0.3
"""The time per step counts as known once steps have been measured for this many seconds."""


@dataclass(slots=True)
class Stretch:
    """A number of steps, and the seconds that they took."""

    steps: float = 0.0
    seconds: float = 0.0

    def add(self, steps: int, seconds: float) -> None:
        """Add more steps."""
        self.steps, self.seconds = self.steps + steps, self.seconds + seconds

    def fade(self) -> None:
        """Halve the weight of the steps so far once they exceed `WINDOW_S`, so that the mean follows recent steps."""
        if self.seconds > WINDOW_S and self.steps > 4:
            self.steps, self.seconds = self.steps / 2, self.seconds / 2

    @property
    def step_s(self) -> float:
        """The mean time of a step, or 0 if there are no steps."""
        return self.seconds / self.steps if self.steps else 0.0


@dataclass(slots=True)
class Ledger:
    """The failures of a run, and the time that they have cost. Points in time are in seconds since 1970.

    Attributes
    ----------
    load, best_load
        The current load, and the lowest load that the run has had.
    steps, at, loop
        The highest step count that the job has reached, the time at which that count was first seen, and the loop that
        was running then. `steps` is None until a count has been seen.
    interrupted_at
        The time at which the job last resumed, as long as it has not got past `steps` since. Otherwise None.
    full, slow
        The recent steps at full strength, and the steps at a higher load since the last interruption.
    disturbed
        The steps and the time since a failure whose cost is not final yet. Their cost is the time beyond what the same
        steps take at full strength, and the estimate of that speed may still improve.
    alive_at, absent_s
        The time at which the job was last seen running, and how many seconds of `disturbed` it stood still. Those
        seconds are certainly lost, so they are a lower bound on the cost of `disturbed`.
    settled_s
        The lost time that is final, and no longer depends on the estimated time per step.
    """

    load: int = 1
    best_load: int = 1
    failures: int = 0
    lost_ranks: list[Rank] = field(default_factory=list)
    steps: int | None = None
    at: float = 0.0
    loop: int = 0
    interrupted_at: float | None = None
    full: Stretch = field(default_factory=Stretch)
    slow: Stretch = field(default_factory=Stretch)
    disturbed: Stretch = field(default_factory=Stretch)
    alive_at: float = 0.0
    absent_s: float = 0.0
    settled_s: float = 0.0

    @property
    def slowdown(self) -> float:
        """The factor by which a step is slower than at full strength, assuming that all tasks have the same work."""
        return self.load / self.best_load

    @property
    def step_s(self) -> float:
        """The time of a step at full strength, or 0 if nothing is known."""
        return self.full.step_s or self.slow.step_s / self.slowdown

    @property
    def current_step_s(self) -> float:
        """The measured time of a step with the current load, or 0 if it is not known yet."""
        current = self.slow if self.slowdown > 1 else self.full
        return current.step_s if current.seconds >= MEASURED_S else 0.0

    @property
    def lost_s(self) -> float:
        """The time that is lost so far."""
        return self.settled_s + self._unsettled_s

    @property
    def _unsettled_s(self) -> float:
        standing_s = 0.0 if self.interrupted_at is None else max(self.interrupted_at - self.at, 0.0)
        return max(self.disturbed.seconds + standing_s - self.disturbed.steps * self.step_s, self.absent_s)

    def note(self, now: float, steps: int, loop: int = 0) -> None:
        """Record that the job has done `steps` steps in all its loops together. `loop` identifies the running loop."""
        if self.steps is not None and steps <= self.steps:
            return
        more, seconds = (0 if self.steps is None else steps - self.steps), max(now - self.at, 0.0)
        is_comparable = self.steps is not None and loop == self.loop
        if self.interrupted_at is not None:
            self.disturbed.add(more, seconds)
        elif is_comparable and self.slowdown > 1:
            self.disturbed.add(more, seconds)
            self.slow.add(more, seconds)
            self.slow.fade()
        elif is_comparable:
            self.full.add(more, seconds)
            self.full.fade()
        is_new_loop, is_calm = self.steps is not None and not is_comparable, self.interrupted_at is None
        self.steps, self.at, self.loop, self.interrupted_at = steps, now, loop, None
        if is_new_loop:
            self._forget_step_time()
        elif is_calm and self.slowdown == 1 and self.full.seconds >= MEASURED_S:
            self._settle()

    def interrupt(self, now: float, load: int, since: float) -> None:
        """Record that the job has resumed at the time `now`, with the given `load`.

        If no step count has been seen yet, the lost time is counted from the time `since`.
        """
        if self.steps is None and self.interrupted_at is None:
            self.at = since
        if load < self.best_load:  # the job has gained ranks, so full strength is faster than before
            self.full.seconds *= load / self.best_load
            self.best_load = load
        if not self.full.steps:
            self.full = Stretch(self.slow.steps, self.slow.steps * self.step_s)
        self.load, self.interrupted_at, self.slow = load, now, Stretch()

    def pause(self, seconds: float) -> None:
        """Record how long the job stood still during a recovery without a relaunch."""
        self.absent_s += seconds

    def relaunch(self, now: float, load: int) -> None:
        """Record that a new attempt has taken over this ledger, and runs with the given `load`."""
        self.absent_s += max(now - self.alive_at, 0.0)
        self.interrupt(now, load, self.at)

    def _settle(self) -> None:
        """Make the current estimate of the lost time final."""
        self.settled_s, self.disturbed, self.absent_s = self.lost_s, Stretch(), 0.0

    def _forget_step_time(self) -> None:
        """Forget the measured time per step when a new loop begins, because its steps take a different time."""
        self._settle()
        self.full, self.slow = Stretch(), Stretch()
