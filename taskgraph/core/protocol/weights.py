"""Share tasks of unequal work among ranks.

Giving the heaviest task to the least loaded rank, again and again, comes within 4/3 of the best layout, and mostly much
closer (longest processing time first, LPT). But it scatters neighbors, and moves nearly every task. So LPT only sets
the limit: a task stays where it is as long as its rank is within `TOLERANCE` of what LPT reaches.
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
"""If ranks have more tasks than this, neighboring tasks are placed together, in so many pieces per rank.

So a layout takes no longer with more tasks, and neighbors mostly stay together when a backup takes over.
"""
TOLERANCE = 1.03
_HEAVIEST = 1000
"""The coarse weight of the heaviest task."""


class _Piece(NamedTuple):
    """Neighboring tasks of one rank."""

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
    """Return the rank of each task of a new job: blocks of equal weight, evened out. Some weight must be above 0."""
    total = math.fsum(weights)
    middles = (end - weight / 2 for end, weight in zip(accumulate(weights), weights, strict=True))
    blocks = [min(int(middle / total * workers), workers - 1) for middle in middles]
    return even_out(blocks, weights, range(workers))


def even_out(primaries: Sequence[Rank], weights: Sequence[float], ranks: Sequence[Rank]) -> tuple[Rank, ...]:
    """Return the rank of each task, so that the busiest of `ranks` has little work, and few tasks leave `primaries`."""
    pieces = list(_pieces(primaries, weights, math.fsum(weights) / (PIECES * len(ranks))))
    heaviest_first = sorted(range(len(pieces)), key=lambda at: -pieces[at].weight)
    sizes = [piece.weight for piece in pieces]
    scattered = _longest_first(pieces, heaviest_first, ranks)
    limit = TOLERANCE * heaviest_load(scattered, sizes)
    near = _staying(pieces, heaviest_first, ranks, limit) or scattered
    return spread((piece.num_tasks, rank) for piece, rank in zip(pieces, near, strict=True))


def _pieces(primaries: Sequence[Rank], weights: Sequence[float], most: float) -> Iterator[_Piece]:
    """Join the light neighbors of each rank, up to a weight of `most`."""
    for tasks, rank in runs(primaries):
        count, weight = 0, 0.0
        for task in tasks:
            if count and weight + weights[task] > most:
                yield _Piece(count, weight, rank)
                count, weight = 0, 0.0
            count, weight = count + 1, weight + weights[task]
        yield _Piece(count, weight, rank)


def _longest_first(pieces: Sequence[_Piece], order: Iterable[int], ranks: Sequence[Rank]) -> list[Rank]:
    chosen = [piece.rank for piece in pieces]
    lightest = sorted((0.0, rank) for rank in ranks)
    for at in order:
        load, chosen[at] = lightest[0]
        heapq.heapreplace(lightest, (load + pieces[at].weight, chosen[at]))
    return chosen


def _staying(pieces: Sequence[_Piece], order: Iterable[int], ranks: Sequence[Rank], limit: float) -> list[Rank] | None:
    """Leave each piece on its rank if it fits below the limit, else move it. None if one fits nowhere."""
    chosen = [piece.rank for piece in pieces]
    placed = dict.fromkeys(ranks, 0.0)
    expected = placed | loads(chosen, (piece.weight for piece in pieces))  # if all further pieces stay
    lightest = sorted((load, rank) for rank, load in expected.items())
    for at in order:
        _, weight, rank = pieces[at]
        if placed[rank] + weight > limit:
            while lightest[0][0] != expected[lightest[0][1]]:  # an entry from before a change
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
    """Return weights as a decision has them: small integers, at least 1. Of many tasks, neighbors share their mean."""
    size = -(-len(weights) // (PIECES * ranks))
    groups = [weights[first : first + size] for first in range(0, len(weights), size)]
    means = [math.fsum(group) / len(group) for group in groups]
    heaviest = max(means) or 1.0
    return spread(
        (len(group), max(round(mean / heaviest * _HEAVIEST), 1)) for group, mean in zip(groups, means, strict=True)
    )
