"""Compare loop programs with the same loops written by hand in mpi4py.

    python benchmarks/loop.py
    python benchmarks/loop.py values heat

There are two ranks with one task each. Blocks with `comm` and blocks with mpi4py alternate, so that a change in the
machine's speed affects both. Each ratio is the median of the ratios of the blocks.

values      an array goes back and forth: send and recv, and Send and Recv of mpi4py
buffers     the same by Send and Recv of both
requests    both ranks exchange arrays by Irecv, Isend and Wait
sums        allreduce of an array, and Allreduce of mpi4py
reductions  Allreduce of both
heat        a stencil on a square of each rank, with its state copied to another host; one run after the other. It also
            prints where the time of a step goes.
grain       the shortest time that a step may compute if half of the time shall be spent on that (in Task Bench: METG)
watching    a step of 10 us with samples and a record, and in the second column with watch=0; one run after the other

A small value costs an extra 0.15 us to create and queue its array. An array above 16 KiB costs an extra 3 us, because
its receive is posted only after a header announces it. `Irecv` does not touch the buffer until `Wait`, so that repeated
steps see the same content; an array that arrives earlier needs a copy. For `heat` the manual has the medians of three
runs, from one point to 1024 x 1024 per rank. taskgraph takes 5 to 6 % of these short runs, mostly for the first
snapshots; the rest is noise.
"""

import argparse
import functools
import itertools
import statistics
import sys
import time
import types

import numpy as np
from launch import as_ranks, report

import taskgraph as tg

SIZES = [8, 512, 4096, 16384, 65536, 1 << 18, 1 << 20, 1 << 22, 1 << 24, 1 << 26]
FEWER = [8, 4096, 65536, 1 << 20]
SQUARES = {128: 30_000, 1024: 1500}
"""Edge of the square of a rank, and number of steps."""

GRAINS = [1e-6 * 1.5**power for power in range(10)]
WARM_UP = 3
JOB = {"tasks": 2, "progress": "off", "waiting": "spin"}


def median_of(pairs):
    """Return the medians of both columns, and of their ratios."""
    ours, by_hand = (statistics.median(column) for column in zip(*pairs, strict=True))
    return ours, by_hand, statistics.median(a / b for a, b in pairs)


def seconds_for(call, comm, calls):
    """Return the time of one call, when both ranks are ready."""
    call()  # the side that comes first would find the arrays outside of the caches
    comm.Barrier()
    start = time.perf_counter()
    for _ in range(calls):
        call()
    return (time.perf_counter() - start) / calls


# ---- values and reductions ----


def world():
    """Return the methods of `MPI.COMM_WORLD`. A loop program may not look them up there, because tasks may move."""
    from mpi4py import MPI

    names = ("Send", "Recv", "Isend", "Irecv", "Sendrecv", "Allreduce", "Barrier")
    methods = {name: getattr(MPI.Intracomm, name).__get__(MPI.COMM_WORLD) for name in names}
    return types.SimpleNamespace(rank=MPI.Intracomm.Get_rank(MPI.COMM_WORLD), **methods)


def back_and_forth(comm, array, into):
    other = 1 - comm.rank
    if comm.rank == 0:
        comm.send(array, other)
        comm.recv(source=other)
    else:
        comm.recv(source=other)
        comm.send(array, other)


def back_and_forth_in_buffers(comm, array, into):
    other = 1 - comm.rank
    if comm.rank == 0:
        comm.Send(array, other)
        comm.Recv(into, other)
    else:
        comm.Recv(into, other)
        comm.Send(array, other)


def exchange_by_requests(comm, array, into):
    other = 1 - comm.rank
    for request in comm.Irecv(into, other), comm.Isend(array, other):
        request.Wait()


def add(comm, array, into):
    comm.allreduce(array)


def add_in_buffers(comm, array, into):
    comm.Allreduce(array, into)


def measured(comm, sizes, ours, by_hand, blocks):
    """Return for each size the medians of the times with `comm` and with mpi4py, and of their ratios."""

    mpi4py = world()
    found = {}
    times = []
    for step in comm.steps(len(sizes) * blocks):
        nbytes = sizes[step // blocks]
        array, into = np.ones(nbytes // 8), np.ones(nbytes // 8)
        calls = int(np.clip((1 << 25) / nbytes, 2, 1000))
        both = functools.partial(ours, comm, array, into), functools.partial(by_hand, mpi4py, array, into)
        times.append([seconds_for(call, comm, calls) for call in both])
        if len(times) == blocks:
            found[nbytes] = median_of(times[WARM_UP:])
            times = []
    return found


# ---- heat ----


def diffuse(field, new):
    """Compute the next temperatures of the inner points."""
    np.add(field[:-2, 1:-1], field[2:, 1:-1], out=new)
    new += field[1:-1, :-2]
    new += field[1:-1, 2:]
    new *= 0.25
    field[1:-1, 1:-1] = new


def exchange(comm, field):
    """Exchange rows with the other rank, which is above and below this one."""
    other = 1 - comm.rank
    comm.Sendrecv(field[1], other, 1, field[-1], other, 1)
    comm.Sendrecv(field[-2], other, 2, field[0], other, 2)


def steps_of(comm, steps):
    return comm.steps(steps) if hasattr(comm, "steps") else range(steps)


def heat(comm, edge, steps):
    """Return a checksum, and the time of a step: all of it, the exchange, the computation, and the rest."""
    field, new = np.random.default_rng(comm.rank).random((edge + 2, edge + 2)), np.zeros((edge, edge))
    clock, exchanging, computing = time.perf_counter, 0.0, 0.0
    comm.Barrier()
    start = clock()
    for _ in steps_of(comm, steps):
        began = clock()
        exchange(comm, field)
        exchanged = clock()
        diffuse(field, new)
        exchanging, computing = exchanging + exchanged - began, computing + clock() - exchanged
    whole = clock() - start
    seconds = np.array([whole, exchanging, computing, whole - exchanging - computing])
    return float(comm.allreduce(field.sum())), comm.allreduce(seconds) / (comm.size * steps)


# ---- the smallest grain ----


def stencil(comm, steps, grain):
    """Exchange a point with the neighbor, then compute for `grain` seconds. Return the time of a step."""
    other, clock, points = 1 - comm.rank, time.perf_counter, np.zeros((2, 2))
    mine, its = points
    comm.Barrier()
    start = clock()
    for _ in steps_of(comm, steps):
        comm.Sendrecv(mine, other, 0, its, other, 0)
        end = clock() + grain
        while clock() < end:
            pass
    return (clock() - start) / steps


def smallest_grain(seconds):
    """Return the grain at which a step takes twice as long as it computes, from the time of a step by grain."""
    excess = {grain: step - 2 * grain for grain, step in sorted(seconds.items())}
    for (low, above), (high, below) in itertools.pairwise(excess.items()):
        if below <= 0:
            return low + (high - low) * max(above, 0) / (max(above, 0) - below)
    return max(seconds)


# ---- all ----


def show(what, ours, by_hand, ratio):
    print(f"{what:>24} {1e6 * ours:12.2f} {1e6 * by_hand:12.2f} {ratio:8.2f}", flush=True)
    return round(ratio, 3)


def calls(name, sizes, ours, by_hand, options):
    found = tg.run(measured, args=(sizes, ours, by_hand, options.blocks + WARM_UP), **JOB) or {}
    return {nbytes: show(f"{name} {nbytes}", *figures) for nbytes, figures in found.items()}


def heats(options):
    from mpi4py import MPI

    found = {}
    for edge, steps in SQUARES.items():
        pairs = []
        for _ in range(options.rounds):
            ours = tg.run(heat, args=(edge, steps), backups=1, ranks_per_host=1, **JOB)
            by_hand = heat(MPI.COMM_WORLD, edge, steps)
            if ours is not None:
                assert ours[0] == by_hand[0]
                pairs.append((ours[1], by_hand[1]))
        if pairs:
            whole, *parts = np.moveaxis(pairs, 2, 0)
            found[edge] = show(f"heat {edge} x {edge}", *median_of(whole))
            for name, part in zip(("exchange", "computation", "between steps"), parts, strict=True):
                show(name, *median_of(part))
    return found


def stencils(comm):
    """Return the time of a step by grain, with `comm` and by hand."""

    ours, by_hand = {}, {}
    for grain in GRAINS:
        steps = int(0.2 / (grain + 1e-6))  # beginning and ending a loop takes a millisecond
        ours[grain] = stencil(comm, steps, grain)
        by_hand[grain] = stencil(world(), steps, grain)
    return ours, by_hand


def grains(options):
    found = [tg.run(stencils, **JOB) for _ in range(options.rounds)]
    pairs = [tuple(map(smallest_grain, both)) for both in found if both is not None]
    return show("smallest grain", *median_of(pairs)) if pairs else None


def watching(options):
    def step(watch):
        return tg.run(stencil, args=(200_000, 1e-5), watch=watch, **JOB)

    pairs = [(step(1), step(0)) for _ in range(options.rounds)]
    return show("watched, and not", *median_of(pairs)) if pairs[0][0] is not None else None


# ---- a boundary ----


PARTS = {
    "values": functools.partial(calls, "send, recv", SIZES, back_and_forth, back_and_forth_in_buffers),
    "buffers": functools.partial(calls, "Send, Recv", FEWER, back_and_forth_in_buffers, back_and_forth_in_buffers),
    "requests": functools.partial(calls, "Isend, Irecv", FEWER, exchange_by_requests, exchange_by_requests),
    "sums": functools.partial(calls, "allreduce", FEWER, add, add_in_buffers),
    "reductions": functools.partial(calls, "Allreduce", FEWER, add_in_buffers, add_in_buffers),
    "heat": heats,
    "grain": grains,
    "watching": watching,
}


def main():
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("parts", nargs="*", metavar="PART", help=f"what to measure: {', '.join(PARTS)} (all)")
    parser.add_argument("--blocks", type=int, default=15, help="blocks of calls of each size (%(default)s)")
    parser.add_argument("--rounds", type=int, default=5, help="runs of heat, grain and watching (%(default)s)")
    options = parser.parse_args()
    if unknown := set(options.parts) - set(PARTS):
        parser.error(f"{', '.join(sorted(unknown))}: the parts are {', '.join(PARTS)}")
    as_ranks(2)

    import mpi4py

    mpi4py.rc.thread_level = "serialized"
    from mpi4py import MPI

    is_first = MPI.COMM_WORLD.rank == 0
    if is_first:
        print(f"{'':>24} {'comm us':>12} {'mpi4py us':>12} {'ratio':>8}", flush=True)
    figures = {part: PARTS[part](options) for part in options.parts or PARTS}
    if is_first:
        report({f"{part}_over_mpi4py": found for part, found in figures.items()})


if __name__ == "__main__":
    sys.exit(main())
