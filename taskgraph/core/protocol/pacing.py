"""Decide when the next snapshot is due: so that snapshots take 1 % of the time, and keep ``max_lost_s``."""

from __future__ import annotations

import math
from collections.abc import Iterable
from itertools import accumulate

from taskgraph import thresholds

WORK_PER_COST = 100
"""The program runs so many times as long as a snapshot takes, before the next one."""
EARLY = 0.1
"""This part of the cost counts after the first boundaries, which get their memory, and after one that has failed."""
RECENT = 3
TELL_AFTER = 5
"""The first boundaries say little: they get their memory."""
CALLS_WAIT_S = 1.0
"""Calls of ``on_commit`` that have waited for so long ask for a snapshot."""
WORK_PER_COST_OF_CALLS = 50
"""However long calls have waited, the program runs so many times as long as the snapshot of a large state takes."""
SMALL_INTERVAL_S = 0.004
"""Small state is saved this often, whatever that costs. After twice this time, its snapshot is overdue."""
SHORTEST_INTERVAL_S = 0.001
"""It is saved no more often than this. The measured cost of a tiny snapshot leaves out the work of planning it."""
CALLS_RECENT_S = 0.05
"""For so long after a call of ``on_commit``, small state is saved in each epoch, so that no further call is late."""
COSTLY_S, COSTLY_SHARE, REVIEW_S = 2.5e-4, 0.25, 0.5
"""Snapshots are costly if each takes this long, and together they take this share of at least this time."""


class LimitMissed(str):
    """The news that ``max_lost_s`` cannot be met. Unlike other news of the pace, it is a warning."""


def is_small(tasks: int, sizes: Iterable[int]) -> bool:
    """Return True if a rank with so many tasks, which protect so many bytes each, could save them in each epoch."""
    return tasks <= thresholds.SMALL_TASKS and all(total <= thresholds.SMALL_BYTES for total in accumulate(sizes))


class Pace:
    """The time between two snapshots, from what the last ones have cost.

    Parameters
    ----------
    first
        So many snapshots count as `EARLY`.
    recent
        The fastest of so many snapshots counts. One that waits for a late rank says little.
    """

    def __init__(self, *, first: int = 0, recent: int = 1) -> None:
        self._first, self._recent = first, recent
        self._costs_s: list[float] = []
        self._warm_s = 0.0

    @property
    def due_s(self) -> float:
        """How long after the last snapshot the next one pays."""
        return WORK_PER_COST * min(self._costs_s, default=0.0)

    def note(self, cost_s: float, *, is_warm: bool = False, has_hosts: bool = False) -> None:
        """Note what a snapshot has cost.

        Parameters
        ----------
        is_warm
            Whether a large state has found its memory ready. Later snapshots are then as fast as this one.
        has_hosts
            Whether it may still have waited for the memory of a backup.
        """
        is_first, self._first = self._first > 0, self._first - 1
        if is_warm:
            if not (has_hosts or self._warm_s):
                self._costs_s.clear()
            self._warm_s, is_first = cost_s, is_first and has_hosts
        elif self._warm_s:  # it could not wait for its memory
            cost_s = min(cost_s, 2 * self._warm_s)
        self._costs_s = [*self._costs_s, cost_s * EARLY if is_first else cost_s][-self._recent :]


def retry_s(cost_s: float) -> float:
    """Return how long after a failed attempt at a snapshot the next one pays, given what it has cost."""
    return WORK_PER_COST * EARLY * cost_s


class LossLimit:
    """Follows the boundaries of a job.

    Parameters
    ----------
    limit_s
        The option. None: there is no limit.
    has_backups
        Whether other hosts get copies. A boundary is then safe only at the next one, so two intervals may be lost.
    unit
        What the program does between two boundaries, for the message.
    """

    def __init__(self, limit_s: float | None, *, has_backups: bool, unit: str = "steps") -> None:
        self._limit_s = limit_s
        self._unit = unit
        self._intervals = 1 + has_backups
        self._lates_s: list[float] = []
        self._count = 0

    @property
    def period_s(self) -> float:
        """The longest time from the end of one boundary to the end of the next."""
        return math.inf if self._limit_s is None else self._limit_s / self._intervals

    @property
    def due_s(self) -> float:
        """How long after a boundary the next one is due. It waits for the end of a step, and takes time itself."""
        if self._limit_s is None:
            return math.inf
        return max(0.0, 0.9 * self.period_s - max(self._lates_s, default=self.period_s / 2))

    def note(self, planned_s: float, period_s: float, cost_s: float) -> str | None:
        """Note a boundary. Return what the limit costs, once.

        Parameters
        ----------
        planned_s, period_s
            How long after the one before it was due, and when it was over.
        cost_s
            How long the program has stood still for it.
        """
        self._lates_s = [*self._lates_s, max(0.0, period_s - planned_s)][-RECENT:]
        self._count += 1
        if self._limit_s is None or self._count != TELL_AFTER:
            return None
        period_s = period_s if period_s > self.period_s else self.due_s + self._lates_s[-1]
        cost = f"a snapshot takes {cost_s:.2g} s, at most {cost_s / period_s:.1%} of the time".replace("%", " %")
        if period_s > self.period_s:
            return LimitMissed(
                f"max_lost_s={self._limit_s:g} cannot be met: a failure may cost {period_s * self._intervals:.2g} s, "
                f"since snapshots are taken only between {self._unit}; {cost}"
            )
        return f"a failure costs at most {self._limit_s:g} s of work (max_lost_s); {cost}"


class SmallPace:
    """When the next snapshot pays for a rank with small state. `GraphPace` explains the parameters.

    Attributes
    ----------
    due_at, overdue_at
        From when on a boundary should have a snapshot, and a late one if none was planned.
    """

    def __init__(self, now: float, spent_s: float) -> None:
        self._pace, self._spent_s = Pace(recent=RECENT), spent_s
        self.due_at = self.overdue_at = now

    def saving(self, now: float, spent_s: float) -> None:
        """Note that a snapshot begins, and how long all before it have taken."""
        if spent_s > self._spent_s:
            self._pace.note(spent_s - self._spent_s)
        self._spent_s = spent_s
        self.due_at = now + min(max(self._pace.due_s, SHORTEST_INTERVAL_S), SMALL_INTERVAL_S)
        self.overdue_at = now + 2 * SMALL_INTERVAL_S


class GraphPace:
    """When the next snapshot of a graph pays for one rank, and when that rank needs it.

    The cost of a snapshot is all the time that the rank spends on snapshots until the next one. So it includes the
    copies that the rank stores for others, whenever these arrive, and the time for which they occupy the network.
    Times are those of one clock, in seconds.

    Parameters
    ----------
    limit
        Keeps ``max_lost_s``.
    now, spent_s
        When the pace begins, and how long all snapshots before have taken.
    """

    def __init__(self, limit: LossLimit, now: float, spent_s: float) -> None:
        self._limit = limit
        self._limit_s = limit.due_s
        self._costs_s: list[float] = []
        self._count = 0
        self._saved_at, self._spent_s = now, spent_s

    def saving(self, now: float, spent_s: float) -> str | None:
        """Note that a snapshot begins, and how long all before it have taken. Return what the limit costs, once."""
        news = None
        cost_s = spent_s - self._spent_s
        if self._count:
            news = self._limit.note(self._limit_s, now - self._saved_at, cost_s)
            self._limit_s = self._limit.due_s
            earlier_s = self._costs_s[2 - RECENT :] if self._count > 2 else []  # the first one has only been a guess
            self._costs_s = [*earlier_s, self._weighed(cost_s)]
        self._count += 1
        self._saved_at, self._spent_s = now, spent_s
        return news

    def pays_at(self, spent_s: float) -> float:
        """Return from when on the next snapshot pays, given how long all have taken so far."""
        newest_s = [self._weighed(spent_s - self._spent_s)] if spent_s > self._spent_s else []  # else it is to come
        return self._saved_at + WORK_PER_COST * min([*self._costs_s, *newest_s], default=0.0)

    def allows_calls_at(self, pays_at: float) -> float:
        """Return from when on waiting calls may have a snapshot, given when one pays."""
        return self._saved_at + (pays_at - self._saved_at) * WORK_PER_COST_OF_CALLS / WORK_PER_COST

    def _weighed(self, cost_s: float) -> float:
        return cost_s * EARLY if self._count == 1 else cost_s

    @property
    def knows_cost(self) -> bool:
        """Whether a snapshot before the newest has been measured."""
        return bool(self._costs_s)

    @property
    def needed_at(self) -> float:
        """From when on the next snapshot is needed for ``max_lost_s``."""
        return self._saved_at + self._limit_s
