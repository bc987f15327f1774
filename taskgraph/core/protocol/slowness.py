"""Tell a slow rank from a long task, given the measured times of the tasks.

A measurement alone cannot: tasks that take twice as long may have a slow host, or more work. So there are two steps.

1. A rank is a *suspect* if nearly all of its work has taken longer than usual for a while, and that of the typical rank
   has not. A suspicion only starts a move that does no harm if it is wrong.
2. Each move is an experiment. If the tasks that have left a rank are faster elsewhere, its *slowness* is known, and
   later plans count on it. If their time has traveled with them, they cast no suspicion again.

Every window has a time for each task, and is handled on the main thread of the root. Hence the use of NumPy.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Collection, Mapping

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.protocol.decision import Decision
from taskgraph.ids import Epoch, Host, Rank

SLOW = 1.25
"""The smallest factor between two times that is taken for more than noise. On a noisy machine it is larger."""
_NOISE_MARGIN, _NOISE_WINDOWS = 4, 16
"""A change counts if it is this many times the usual one between two windows, averaged over about this many."""
PATIENCE_S, PATIENCE_EPOCHS = 1.5, 4
"""How long a rank has to be slow before it is a suspect. Both double with each suspicion that was wrong."""
_WINDOWS = 3
"""The time of a task is the median of this many windows. A single one may include a warm-up or a hiccup."""
_NEARLY_ALL = 0.75
_NEGLIGIBLE = 0.02
"""Tasks with less than this share of the busiest rank's work say nothing about the ranks between which they move."""

Seconds = NDArray[np.float64]
"""The time that each task takes in an epoch."""


class Slowness:
    """What the root has learned about the speed of the ranks. It lasts through all generations.

    Attributes
    ----------
    of
        For each rank that is known to be slow, the factor by which its tasks take longer than they would elsewhere.
    suspects
        For each suspect, the factor by which its tasks take longer than expected.
    seconds
        The recent time of each task. It is valid if `is_settled`.
    """

    def __init__(self, num_tasks: int) -> None:
        self.of: dict[Rank, float] = {}
        self.suspects: dict[Rank, float] = {}
        self.seconds: Seconds = np.zeros(num_tasks)
        self._usual: Seconds | None = None
        self._usual_windows = np.full(num_tasks, _WINDOWS)  # how many have gone into it
        self._measured_on = np.full(num_tasks, -1)  # the ranks to which `seconds` and `_usual` belong
        self._varies = np.zeros(num_tasks, bool)
        self._has_moved = False
        self._accused: Collection[Rank] = ()
        self._moves_from: dict[Host, int] = {}
        self._mistakes = 0
        self._noise, self._noise_count = 0.0, 0

    def adopt(self, decision: Decision, now: float) -> None:
        """Enter a generation."""
        self._decision, self._primaries = decision, np.array(decision.layout.primaries)
        self._has_moved = decision.is_move and not set(self._measured_on.tolist()) - decision.host_of.keys()
        self._windows: deque[Seconds] = deque(maxlen=_WINDOWS)
        self._slow_since: dict[Rank, tuple[Epoch, float]] = {}
        self._last = decision.boundary, now
        self.suspects = {}

    @property
    def is_settled(self) -> bool:
        """Whether this generation has been measured for long enough to know the times of the tasks."""
        return len(self._windows) == _WINDOWS

    @property
    def awaits_outcome(self) -> bool:
        """Whether tasks have moved, and what that shows is not known yet."""
        return self._has_moved and not self.is_settled

    @property
    def is_in_doubt(self) -> bool:
        """Whether some long times may yet turn out to be due to a slow rank."""
        return not self.is_settled or bool(self._slow_since)

    def accuse(self) -> None:
        """Note that tasks move because of the current suspects. Their hosts get twice the time if it happens again."""
        self._accused = set(self.suspects)
        for host in {self._decision.host_of[rank] for rank in self.suspects}:
            self._moves_from[host] = self._moves_from.get(host, 0) + 1

    def add(self, seconds: Seconds, boundary: Epoch, now: float) -> dict[Rank, float]:
        """Add the window that ends at `boundary`. Return the slowness of the ranks that are newly known to be slow."""
        was_settled, known = self.is_settled, set(self.of)
        began, self._last = self._last, (boundary, now)
        self._windows.append(seconds)
        if len(self._windows) > 2:  # the first one includes the warm-up
            self._measure_noise()
        if not self.is_settled:
            return {}
        before, self.seconds = self.seconds, np.median(self._windows, axis=0)
        if not was_settled:
            self._settle(before)
        self._forgive()
        slow = self._slow_ranks(seconds)
        self._slow_since = {rank: self._slow_since.get(rank, began) for rank in slow}
        self._refine(seconds, slow)
        factors = self._factors(self.seconds)
        self.suspects = {
            rank: float(factors[rank])
            for rank in slow
            if self._has_lasted(rank) and factors[rank] >= self._least_factor
        }
        return {rank: factor for rank, factor in self.of.items() if rank not in known}

    def work(self, seconds: Seconds) -> Seconds:
        """Return the time that each task would take on a rank that is not slow."""
        slowness = np.ones(self._decision.live[-1] + 1)
        for rank in self.of.keys() & self._decision.host_of.keys():
            slowness[rank] = self.of[rank]
        work: Seconds = seconds / slowness[self._primaries]
        return work

    def whole_hosts(self, ranks: Collection[Rank]) -> set[Host]:
        """Return the hosts on which all ranks with tasks are among `ranks`."""
        decision = self._decision
        hosts = {decision.host_of[rank] for rank in ranks if rank in decision.host_of}
        is_cleared = {rank for rank in decision.live if decision.layout.primaries_of(rank) and rank not in ranks}
        return hosts - {decision.host_of[rank] for rank in is_cleared} if len(decision.ranks_of) > 1 else set()

    # ---- suspicions ----

    def _by_rank(self, values: Seconds) -> Seconds:
        return np.bincount(self._primaries, values, self._decision.live[-1] + 1).astype(np.float64)

    def _measure_noise(self) -> None:
        before, now = self._by_rank(self._windows[-2]), self._by_rank(self._windows[-1])
        if (has_work := (before > 0) & (now > 0)).any():
            changes = np.log(now[has_work] / before[has_work])
            change = np.quantile(abs(changes - np.quantile(changes, 0.5, method="lower")), 0.5, method="lower")
            self._noise_count = min(self._noise_count + 1, _NOISE_WINDOWS)
            self._noise += (float(change) - self._noise) / self._noise_count

    @property
    def _least_factor(self) -> float:
        return max(SLOW, math.exp(_NOISE_MARGIN * self._noise))

    def _typical(self, seconds: Seconds, usual: Seconds) -> float:
        """Return the factor by which the typical rank differs from its usual time: all tasks may have changed."""
        now, then = self._by_rank(seconds), self._by_rank(usual)
        has_work = (now > 0) & (then > 0)
        return float(np.quantile(now[has_work] / then[has_work], 0.5, method="lower")) if has_work.any() else 1.0

    def _factors(self, seconds: Seconds) -> Seconds:
        """Return for each rank how many times as long as expected its tasks take."""
        assert self._usual is not None
        expected = self._by_rank(self._usual) * self._typical(seconds, self._usual)
        return np.divide(self._by_rank(seconds), expected, out=np.ones_like(expected), where=expected > 0)

    def _slow_ranks(self, seconds: Seconds) -> list[Rank]:
        assert self._usual is not None
        evidence = np.where(self._varies, 0.0, self._usual)
        is_late = seconds >= SLOW * self._typical(seconds, self._usual) * self._usual
        late, total = self._by_rank(evidence * is_late), self._by_rank(evidence)
        return [int(rank) for rank in np.flatnonzero((late >= _NEARLY_ALL * total) & (total > 0))]

    def _refine(self, seconds: Seconds, slow: list[Rank]) -> None:
        """Add a window to the mean that is the usual time of a task, unless its rank has been slow in it."""
        assert self._usual is not None
        counts = ~np.isin(self._primaries, slow)
        self._usual_windows += counts
        self._usual += counts * (seconds / self._typical(seconds, self._usual) - self._usual) / self._usual_windows

    def _has_lasted(self, rank: Rank) -> bool:
        (first, began), (boundary, now) = self._slow_since[rank], self._last
        patience = 2 ** (self._mistakes + self._moves_from.get(self._decision.host_of[rank], 0))
        return bool(boundary - first >= patience * PATIENCE_EPOCHS and now - began >= patience * PATIENCE_S)

    def _forgive(self) -> None:
        """Lower the slowness of the ranks whose tasks have become faster."""
        assert self._usual is not None
        factors = self._factors(self.seconds)
        for rank in [
            rank for rank in self.of if rank in self._decision.host_of and factors[rank] * self._least_factor <= 1
        ]:
            self._set(rank, self.of[rank] * float(factors[rank]))
            self._usual = np.where(self._primaries == rank, self._usual * factors[rank], self._usual)

    def _set(self, rank: Rank, slowness: float) -> None:
        if slowness >= self._least_factor:
            self.of[rank] = round(slowness, 1)
        else:
            self.of.pop(rank, None)

    # ---- the first measurement of a generation ----

    def _settle(self, before: Seconds) -> None:
        """Take the times of the tasks that are new on their ranks as the usual ones, and learn from a move."""
        sources, self._measured_on = self._measured_on, self._primaries
        if self._usual is None:
            self._usual = self._first_usual()
            return
        is_new = sources != self._primaries
        if self._has_moved and is_new.any():
            self._learn(sources, before)
            is_new |= np.isin(sources, sources[is_new])
        self._usual_windows[is_new] = _WINDOWS
        self._usual = np.where(is_new, self.seconds / self._typical(self.seconds, self._usual), self._usual)

    def _first_usual(self) -> Seconds:
        """Return the usual times at the start. A host may be slow already, if all its tasks exceed the typical one."""
        weights = np.array(self._decision.weights or np.ones(len(self.seconds)), float)
        expected = weights * np.quantile(self.seconds / weights, 0.5, method="lower")
        is_late = (self.seconds >= SLOW * expected) & (expected > 0)
        late = set(self._primaries[is_late].tolist()) - set(self._primaries[~is_late].tolist())
        ranks = [rank for host in self.whole_hosts(late) for rank in self._decision.ranks_of[host]]
        return np.where(np.isin(self._primaries, ranks), expected, self.seconds)

    def _learn(self, sources: NDArray[np.int64], before: Seconds) -> None:
        """Compare the times of the tasks that have moved with those `before`, on their `sources`."""
        known, estimates = dict(self.of), {}
        for (source, target), speedup in self._speedups(sources, before).items():
            if target in known or speedup * self._least_factor <= 1:
                estimates[target] = known.get(source, 1.0) / speedup
            else:
                estimates[source] = speedup
        for rank, slowness in estimates.items():
            self._set(rank, slowness)

        # The idle ranks of a slow host would only be the next to find it out.
        decision, working = self._decision, set(sources.tolist())
        for host in {decision.host_of[rank] for rank in estimates} if len(decision.ranks_of) > 1 else ():
            found = [self.of.get(rank, 1.0) for rank in decision.ranks_of[host] if rank in working]
            for rank in set(decision.ranks_of[host]) - working - estimates.keys():
                self._set(rank, min(found, default=1.0))

        cleared, self._accused = [rank for rank in self._accused if rank in estimates and rank not in self.of], ()
        self._varies |= np.isin(sources, cleared)
        self._mistakes += bool(cleared)

    def _speedups(self, sources: NDArray[np.int64], before: Seconds) -> Mapping[tuple[Rank, Rank], float]:
        """Return how many times as fast the tasks have become, by source and target. The most work comes last."""
        moved = np.flatnonzero(sources != self._primaries)
        sums: dict[tuple[Rank, Rank], Seconds] = {}
        for task, source, target in zip(moved, sources[moved].tolist(), self._primaries[moved].tolist(), strict=True):
            sums[source, target] = sums.get((source, target), 0.0) + np.array([before[task], self.seconds[task]])

        # Times also change without a move. The tasks that have stayed show by how much, best those of the same rank.
        has_stayed = sources == self._primaries
        stayed = np.array([self._by_rank(before * has_stayed), self._by_rank(self.seconds * has_stayed)])
        least = _NEGLIGIBLE * np.bincount(sources, before).max()
        speedups = {}
        for (source, target), (then, now) in sorted(sums.items(), key=lambda item: item[1][0]):
            controls = (one for one in (stayed[:, source], stayed.sum(axis=1)) if one.min() > least)
            control_then, control_now = next(controls, (1.0, 1.0))
            if min(then, now) > 0 and then > least:
                speedups[source, target] = float(then / now * control_now / control_then)
        return speedups
