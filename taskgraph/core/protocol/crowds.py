"""The limits that grow with the ranks of a job, because one etcd serves them all.

An event goes to every sidecar, and other calls wait meanwhile. ``benchmarks/scale.py`` measures for how long.
"""

from __future__ import annotations

from taskgraph.ids import Rank

CONNECTS_PER_S = 1000
"""So many ranks connect to etcd in a second."""
RANKS_PER_S = 2000
"""etcd is expected to pass an event on to at least so many ranks in a second."""


def turn_s(rank: Rank) -> float:
    """Return how long a rank waits before it connects, in seconds. It runs meanwhile, and misses no event."""
    return rank / CONNECTS_PER_S


def spread_s(ranks: int) -> float:
    """Return how long an event may take to reach all ranks, in seconds."""
    return ranks / RANKS_PER_S


def operation_s(ranks: int, lease_s: float) -> float:
    """Return the time limit for one call of a sidecar, in seconds. The sidecar tries again.

    A long lease is the user's word that etcd may be slow. Sidecars that gave up early would slow it down further.
    """
    return max(2.0, spread_s(ranks), lease_s / 3)


def lease_s(configured_s: float, ranks: int) -> float:
    """Return the time of a lease, in seconds. It is renewed after a third, and the rest is enough for a slow call."""
    return max(configured_s, 1.5 * spread_s(ranks))
