"""Scale delays and timeouts with the number of ranks, because a single etcd server serves all of them.

etcd sends each event to every sidecar, and other calls wait in the meantime. ``benchmarks/scale.py`` measures how long
that takes.
"""

from __future__ import annotations

from taskgraph.ids import Rank

CONNECTS_PER_S = 1000
"""The number of ranks per second that connect to etcd at startup."""
RANKS_PER_S = 2000
"""The minimum number of ranks per second to which etcd is expected to deliver an event."""


def turn_s(rank: Rank) -> float:
    """Return how long `rank` waits before it connects to etcd, in seconds, so that the connections are spread out.

    The rank already runs in the meantime. It misses no event, because its watch starts from keys that the root has
    read.
    """
    return rank / CONNECTS_PER_S


def spread_s(ranks: int) -> float:
    """Return how long an event may take to reach all ranks, in seconds."""
    return ranks / RANKS_PER_S


def operation_s(ranks: int, lease_s: float) -> float:
    """Return the timeout of one etcd call of a sidecar, in seconds. After a timeout, the sidecar tries again.

    A user who configures a long lease expects that etcd may be slow, so the timeout grows with `lease_s`. Sidecars that
    gave up early and retried would slow etcd down further.
    """
    return max(2.0, spread_s(ranks), lease_s / 3)


def lease_s(configured_s: float, ranks: int) -> float:
    """Return the duration of a host's lease, in seconds.

    A lease is renewed after a third of its duration. The other two thirds must be enough for a renewal that waits while
    etcd delivers an event to all ranks (`spread_s`).
    """
    return max(configured_s, 1.5 * spread_s(ranks))
