"""How much time failures have cost a job: the time that it took, less what its steps take at full strength.

Only time after a failure is compared: until the job is further than before, and then as long as some slot has more
tasks than at its best. This counts repeated steps, the code before the loop, launches, and slower steps alike.
"""

from __future__ import annotations

from dataclasses import dataclass, field

from taskgraph.ids import Rank

WINDOW_S = 30.0
"""The time of a step is the mean over about so many seconds."""
MEASURED_S = 0.3
"""Steps have to run so long before their time counts as known."""


@dataclass(slots=True)
class Stretch:
    """Some steps, and the seconds that they took."""

    steps: float = 0.0
    seconds: float = 0.0

    def add(self, steps: int, seconds: float) -> None:
        """Add more steps."""
        self.steps, self.seconds = self.steps + steps, self.seconds + seconds

    def fade(self) -> None:
        """Let older steps count less, once there are enough."""
        if self.seconds > WINDOW_S and self.steps > 4:
            self.steps, self.seconds = self.steps / 2, self.seconds / 2

    @property
    def step_s(self) -> float:
        """The mean time of a step, or 0 without any."""
        return self.seconds / self.steps if self.steps else 0.0


@dataclass(slots=True)
class Ledger:
    """The failures of a run, and the time that they have cost. Times are in seconds since 1970.

    Attributes
    ----------
    load, best_load
        How many tasks share the busiest slot: now, and at the best time of the run.
    steps, at, loop
        The most steps that the job has done, when that was first seen, and in which loop. None: none were seen.
    interrupted_at
        When the job has last resumed, if it has not come further since.
    full, slow
        The last steps at full strength, and those since the last interruption at less.
    disturbed
        All that is still to be compared with steps at full strength.
    alive_at, absent_s
        When the job was last seen to run, and for how much of `disturbed` it stood still. That is lost for certain.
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
        """How many times as long a step takes now, if all tasks have the same work."""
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
        """Record how many steps the job has done in all its loops. `loop` changes where another loop begins."""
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
            self._begin_anew()
        elif is_calm and self.slowdown == 1 and self.full.seconds >= MEASURED_S:
            self._settle()

    def interrupt(self, now: float, load: int, since: float) -> None:
        """Record that the job has resumed with some load. Unless steps were seen, it repeats the time from `since`."""
        if self.steps is None and self.interrupted_at is None:
            self.at = since
        if load < self.best_load:  # it has grown
            self.full.seconds *= load / self.best_load
            self.best_load = load
        if not self.full.steps:
            self.full = Stretch(self.slow.steps, self.slow.steps * self.step_s)
        self.load, self.interrupted_at, self.slow = load, now, Stretch()

    def pause(self, seconds: float) -> None:
        """Record how long a recovery in place has taken."""
        self.absent_s += seconds

    def relaunch(self, now: float, load: int) -> None:
        """Record that another attempt goes on with this ledger."""
        self.absent_s += max(now - self.alive_at, 0.0)
        self.interrupt(now, load, self.at)

    def _settle(self) -> None:
        self.settled_s, self.disturbed, self.absent_s = self.lost_s, Stretch(), 0.0

    def _begin_anew(self) -> None:
        """Forget the time of a step: that of the next loop is another."""
        self._settle()
        self.full, self.slow = Stretch(), Stretch()
