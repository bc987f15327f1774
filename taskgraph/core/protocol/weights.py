"""Distribute tasks with unequal work (*weights*) among ranks, while moving as few tasks as possible.

The classic heuristic is LPT, longest processing time first: repeatedly give the heaviest remaining task to the least
loaded rank. Its busiest rank has at most 4/3 of the optimal load, and usually much less. However, LPT scatters
neighboring tasks and moves nearly every task. So LPT is used only to set a target: a task stays where it is as long as
the load of its rank is within `TOLERANCE` of the highest load that LPT achieves.

The *load* of a rank is the weight of its tasks times its slowness, which is 1 unless the rank is known to be slow.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate
from types import MappingProxyType

from taskgraph.core.protocol.task_ranges import runs, spread
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Rank, TaskId

PIECES = 64
"""With more tasks per rank than this, consecutive tasks are placed together, in about this many *pieces* per rank.

The time to compute a layout then does not grow with the number of tasks, and neighboring tasks mostly stay together
when a backup takes over.
"""
TOLERANCE = 1.03
_HEAVIEST = 1000
"""The weight that `coarse` gives to the heaviest task."""
_NONE_SLOW: Mapping[Rank, float] = MappingProxyType({})


class _Piece(NamedTuple):
    """Consecutive tasks of one rank, which are placed together."""

    num_tasks: int
    weight: float
    rank: Rank


class _Loads:
    """The loads of some ranks, given the `work` that each has. Heaps find the best rank for more work."""

    def __init__(self, work: Mapping[Rank, float], slowness: Mapping[Rank, float]) -> None:
        self._work, self._slowness = dict(work), slowness
        self._heaps: dict[float, list[tuple[float, Rank]]] = {}  # by slowness
        for rank in work:
            self.add(rank, 0.0)

    def add(self, rank: Rank, weight: float) -> None:
        """Give a rank more work, or less."""
        self._work[rank] += weight
        heapq.heappush(self._heaps.setdefault(self._slowness.get(rank, 1.0), []), (self._work[rank], rank))

    def with_more(self, rank: Rank, weight: float) -> float:
        """Return the load that a rank would have with more work."""
        return (self._work[rank] + weight) * self._slowness.get(rank, 1.0)

    def best_for(self, weight: float) -> Rank:
        """Return the rank that would have the lowest load with more work."""
        for heap in self._heaps.values():
            while heap[0][0] != self._work[heap[0][1]]:  # discard outdated entries
                heapq.heappop(heap)
        return min((heap[0][1] for heap in self._heaps.values()), key=lambda rank: self.with_more(rank, weight))


def loads(
    primaries: Iterable[Rank], weights: Iterable[float], slowness: Mapping[Rank, float] = _NONE_SLOW
) -> dict[Rank, float]:
    """Return the load of each rank that has tasks, given the rank and the weight of each task."""
    found: dict[Rank, float] = defaultdict(float)
    for rank, weight in zip(primaries, weights, strict=True):
        found[rank] += weight
    return {rank: work * slowness.get(rank, 1.0) for rank, work in found.items()}


def heaviest_load(
    primaries: Iterable[Rank], weights: Iterable[float], slowness: Mapping[Rank, float] = _NONE_SLOW
) -> float:
    """Return the load of the busiest rank, for which all others wait."""
    return max(loads(primaries, weights, slowness).values())


def by_weight(weights: Sequence[float], workers: int) -> tuple[Rank, ...]:
    """Return the rank of each task of a new job. At least one weight must be positive.

    The tasks are cut into consecutive blocks of about equal weight, which `even_out` then improves.
    """
    total = math.fsum(weights)
    middles = (end - weight / 2 for end, weight in zip(accumulate(weights), weights, strict=True))
    blocks = [min(int(middle / total * workers), workers - 1) for middle in middles]
    return even_out(blocks, weights, range(workers))


def even_out(
    primaries: Sequence[Rank],
    weights: Sequence[float],
    ranks: Sequence[Rank],
    slowness: Mapping[Rank, float] = _NONE_SLOW,
) -> tuple[Rank, ...]:
    """Return a new rank for each task, balancing the load of `ranks` while moving few tasks from their `primaries`."""
    pieces = list(_pieces(primaries, weights, math.fsum(weights) / (PIECES * len(ranks))))
    heaviest_first = sorted(range(len(pieces)), key=lambda at: -pieces[at].weight)
    scattered = _longest_first(pieces, heaviest_first, ranks, slowness)
    limit = TOLERANCE * heaviest_load(scattered, (piece.weight for piece in pieces), slowness)
    near = _staying(pieces, heaviest_first, ranks, limit, slowness) or scattered
    return spread((piece.num_tasks, rank) for piece, rank in zip(pieces, near, strict=True))


def onto_idle(
    primaries: Sequence[Rank],
    weights: Sequence[float],
    movable: Sequence[TaskId],
    idle: Collection[Rank],
    slowness: Mapping[Rank, float] = _NONE_SLOW,
) -> tuple[Rank, ...]:
    """Return a new rank for each task: `movable` ones leave the busiest ranks for `idle` ones while that helps."""
    work = loads(primaries, weights)
    sources, targets = _Loads(work, slowness), _Loads(dict.fromkeys(idle, 0.0), slowness)
    most = math.fsum(weights) / (PIECES * (len(work) + len(idle)))
    pieces = list(_pieces([primaries[task] for task in movable], [weights[task] for task in movable], most))
    chosen = [piece.rank for piece in pieces]
    lightest_first: dict[Rank, list[int]] = defaultdict(list)
    for at in sorted(range(len(pieces)), key=lambda at: pieces[at].weight):
        lightest_first[pieces[at].rank].append(at)

    busiest_first = sorted((-sources.with_more(rank, 0.0), rank) for rank in work)
    while idle and (candidates := lightest_first[rank := busiest_first[0][1]]):
        at = candidates.pop()
        target = targets.best_for(weight := pieces[at].weight)
        if targets.with_more(target, weight) * TOLERANCE < sources.with_more(rank, 0.0):
            chosen[at] = target
            targets.add(target, weight)
            sources.add(rank, -weight)
            heapq.heapreplace(busiest_first, (-sources.with_more(rank, 0.0), rank))

    after = list(primaries)
    for task, rank in zip(
        movable, spread(zip((piece.num_tasks for piece in pieces), chosen, strict=True)), strict=True
    ):
        after[task] = rank
    return tuple(after)


def _pieces(primaries: Sequence[Rank], weights: Sequence[float], most: float) -> Iterator[_Piece]:
    """Group each rank's consecutive tasks into pieces of weight at most `most`. A heavier task is a piece by itself."""
    for tasks, rank in runs(primaries):
        count, weight = 0, 0.0
        for task in tasks:
            if count and weight + weights[task] > most:
                yield _Piece(count, weight, rank)
                count, weight = 0, 0.0
            count, weight = count + 1, weight + weights[task]
        yield _Piece(count, weight, rank)


def _longest_first(
    pieces: Sequence[_Piece], order: Iterable[int], ranks: Sequence[Rank], slowness: Mapping[Rank, float]
) -> list[Rank]:
    """Return the rank of each piece under LPT. `order` has the indices of the pieces, heaviest first."""
    chosen = [piece.rank for piece in pieces]
    placed = _Loads(dict.fromkeys(ranks, 0.0), slowness)
    for at in order:
        chosen[at] = placed.best_for(pieces[at].weight)
        placed.add(chosen[at], pieces[at].weight)
    return chosen


def _staying(
    pieces: Sequence[_Piece], order: Iterable[int], ranks: Sequence[Rank], limit: float, slowness: Mapping[Rank, float]
) -> list[Rank] | None:
    """Return the rank of each piece, moving a piece only if its rank would exceed `limit`. None if one fits nowhere."""
    chosen = [piece.rank for piece in pieces]
    placed = _Loads(dict.fromkeys(ranks, 0.0), slowness)
    # The final load of each rank, assuming that none of the remaining pieces moves.
    expected = _Loads(dict.fromkeys(ranks, 0.0) | loads(chosen, (piece.weight for piece in pieces)), slowness)
    for at in order:
        _, weight, rank = pieces[at]
        if placed.with_more(rank, weight) > limit:
            targets = expected.best_for(weight), placed.best_for(weight)
            target = next((one for one in targets if placed.with_more(one, weight) <= limit), None)
            if target is None:
                return None
            expected.add(rank, -weight)
            expected.add(target, weight)
            chosen[at] = target
        placed.add(chosen[at], weight)
    return chosen


def coarse(weights: Sequence[float], ranks: int) -> tuple[int, ...]:
    """Return the weights in the compact form that a decision stores: integers from 1 to `_HEAVIEST`.

    If there are many tasks, each group of consecutive tasks gets the mean of its weights.
    """
    size = -(-len(weights) // (PIECES * ranks))
    groups = [weights[first : first + size] for first in range(0, len(weights), size)]
    means = [math.fsum(group) / len(group) for group in groups]
    heaviest = max(means) or 1.0
    return spread(
        (len(group), max(round(mean / heaviest * _HEAVIEST), 1)) for group, mean in zip(groups, means, strict=True)
    )
