"""The time of a long collective on a cluster that this machine cannot run: a model, on taskgraph's own plans.

Each host has 8 ranks and one port of 100 Gb/s in each direction. Within a host, each rank sends 80 Gb/s. A message
takes 2 us besides its bytes, and combining costs nothing. A round lasts as long as its busiest port, and begins when
the round before has ended on all ranks. The tree that carries the stand-ins adds one latency for each of its levels.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict

from taskgraph.core.protocol.piece_plan import PiecePlan

PER_HOST, LATENCY_S, FAR_BYTES_PER_S, NEAR_BYTES_PER_S = 8, 2e-6, 12.5e9, 10e9


def modelled_s(name, size, hosts):
    """Return the time of an all-reduce or a broadcast of `size` bytes, and about the least that MPI could take.

    For an all-reduce that is a ring between the hosts, behind a reduce-scatter within them. For a broadcast it is a
    pipeline, in which each port passes the value on once.
    """
    ranks = range(hosts * PER_HOST)
    host_of = {rank: rank // PER_HOST for rank in ranks}
    loads = defaultdict(Counter)  # by round and port, in seconds
    for rank in ranks:
        plan = PiecePlan(host_of, ranks if name == "allreduce" else [0], rank)
        if name == "allreduce":
            rounds = [*plan.combining(size), *plan.returning(size)]
        else:
            rounds = plan.spreading(size, {0: [(0, size)]})
        for one in rounds:
            for receiver, start, stop in one.sends:
                if host_of[receiver] != host_of[rank]:
                    for port in ("out", host_of[rank]), ("in", host_of[receiver]):
                        loads[one.level][port] += (stop - start) / FAR_BYTES_PER_S
                elif receiver != rank:
                    loads[one.level][rank] += (stop - start) / NEAR_BYTES_PER_S
    total_s = sum(max(load.values()) + LATENCY_S for load in loads.values()) + math.log2(len(ranks)) * LATENCY_S
    if name != "allreduce":
        return total_s, size / min(FAR_BYTES_PER_S, NEAR_BYTES_PER_S)
    far_s = 2 * (hosts - 1) * (size / hosts / FAR_BYTES_PER_S + LATENCY_S)
    return total_s, far_s + 2 * (PER_HOST - 1) * size / PER_HOST / NEAR_BYTES_PER_S
