"""Distribute tasks with unequal work (*weights*) among ranks, while moving as few tasks as possible.

The classic heuristic is LPT, longest processing time first: repeatedly give the heaviest remaining task to the least
loaded rank. Its busiest rank has at most 4/3 of the optimal load, and usually much less. However, LPT scatters
neighboring tasks and moves nearly every task. So LPT is used only to set a target: a task stays where it is as long as
the load of its rank is within `TOLERANCE` of the highest load that LPT achieves.
"""

from __future__ import annotations

import heapq
import math
from collections import defaultdict
from collections.abc import Iterable, Iterator, Sequence
from itertools import accumulate
from typing import NamedTuple

from taskgraph.core.protocol.task_ranges import runs, spread
from taskgraph.ids import Rank

PIECES = 64
"""With more tasks per rank than this, consecutive tasks are placed together, in about this many *pieces* per rank.

The time to compute a layout then does not grow with the number of tasks, and neighboring tasks mostly stay together
when a backup takes over.
"""
TOLERANCE = 1.03
_HEAVIEST = 1000
"""The weight that `coarse` gives to the heaviest task."""


class _Piece(NamedTuple):
    """Consecutive tasks of one rank, which are placed together."""

    num_tasks: int
    weight: float
    rank: Rank


def loads(primaries: Iterable[Rank], weights: Iterable[float]) -> dict[Rank, float]:
    """Return the work of each rank that has tasks, given the rank and the weight of each task."""
    found: dict[Rank, float] = defaultdict(float)
    for rank, weight in zip(primaries, weights, strict=True):
        found[rank] += weight
    return dict(found)


def heaviest_load(primaries: Iterable[Rank], weights: Iterable[float]) -> float:
    """Return the work of the busiest rank, for which all others wait."""
    return max(loads(primaries, weights).values())


def by_weight(weights: Sequence[float], workers: int) -> tuple[Rank, ...]:
    """Return the rank of each task of a new job. At least one weight must be positive.

    The tasks are cut into consecutive blocks of about equal weight, which `even_out` then improves.
    """
    total = math.fsum(weights)
    middles = (end - weight / 2 for end, weight in zip(accumulate(weights), weights, strict=True))
    blocks = [min(int(middle / total * workers), workers - 1) for middle in middles]
    return even_out(blocks, weights, range(workers))


def even_out(primaries: Sequence[Rank], weights: Sequence[float], ranks: Sequence[Rank]) -> tuple[Rank, ...]:
    """Return a new rank for each task, balancing the load of `ranks` while moving few tasks from their `primaries`."""
    pieces = list(_pieces(primaries, weights, math.fsum(weights) / (PIECES * len(ranks))))
    heaviest_first = sorted(range(len(pieces)), key=lambda at: -pieces[at].weight)
    sizes = [piece.weight for piece in pieces]
    scattered = _longest_first(pieces, heaviest_first, ranks)
    limit = TOLERANCE * heaviest_load(scattered, sizes)
    near = _staying(pieces, heaviest_first, ranks, limit) or scattered
    return spread((piece.num_tasks, rank) for piece, rank in zip(pieces, near, strict=True))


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


def _longest_first(pieces: Sequence[_Piece], order: Iterable[int], ranks: Sequence[Rank]) -> list[Rank]:
    """Return the rank of each piece under LPT. `order` has the indices of the pieces, heaviest first."""
    chosen = [piece.rank for piece in pieces]
    lightest = sorted((0.0, rank) for rank in ranks)
    for at in order:
        load, chosen[at] = lightest[0]
        heapq.heapreplace(lightest, (load + pieces[at].weight, chosen[at]))
    return chosen


def _staying(pieces: Sequence[_Piece], order: Iterable[int], ranks: Sequence[Rank], limit: float) -> list[Rank] | None:
    """Return the rank of each piece, moving a piece only if its rank would exceed `limit`. None if one fits nowhere."""
    chosen = [piece.rank for piece in pieces]
    placed = dict.fromkeys(ranks, 0.0)
    # The final load of each rank, assuming that none of the remaining pieces moves.
    expected = placed | loads(chosen, (piece.weight for piece in pieces))
    lightest = sorted((load, rank) for rank, load in expected.items())
    for at in order:
        _, weight, rank = pieces[at]
        if placed[rank] + weight > limit:
            while lightest[0][0] != expected[lightest[0][1]]:  # discard outdated heap entries
                heapq.heappop(lightest)
            target = lightest[0][1]
            if placed[target] + weight > limit:
                target = min(placed, key=placed.__getitem__)
            if placed[target] + weight > limit:
                return None
            for changed, by in ((rank, -weight), (target, weight)):
                expected[changed] += by
                heapq.heappush(lightest, (expected[changed], changed))
            chosen[at] = target
        placed[chosen[at]] += weight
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
