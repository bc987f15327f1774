"""Call the methods of a communicator in a random order, and print a checksum of what each has returned.

    python calls.py mpi4py       on the processes of mpi4py
    python calls.py TASKS        on so many tasks

All numbers are small integers, so that no sum depends on its order.
"""

import random
import sys
import zlib
from functools import partial

import numpy as np
from mpi4py import MPI

import taskgraph as tg

SIZES = (0, 3, 700, 9001, 140_003)
"""Numbers of items, on both sides of each limit at which a collective changes its algorithm."""


def numbers(comm, size):
    return (np.arange(size) * (comm.rank + 1) % 13).astype(float)


def broadcasts(comm, size, root):
    buffer = numbers(comm, size)
    comm.Bcast([buffer, MPI.DOUBLE], root)
    return buffer, comm.bcast(numbers(comm, size)[None], root), comm.bcast({"rank": comm.rank}, root)


def reductions(comm, size, root):
    given, found = numbers(comm, size), np.zeros((4, size))
    comm.Reduce(given, found[0], MPI.MAX, root)
    comm.Allreduce(given, found[1])
    comm.Scan(given, found[2])
    comm.Reduce_scatter_block(numbers(comm, size // 10 * comm.size), found[3, : size // 10])
    comm.Allreduce(MPI.IN_PLACE, given, MPI.MIN)
    comm.Reduce(MPI.IN_PLACE if comm.rank == root else given, given if comm.rank == root else None, root=root)
    return found, given


def reductions_of_objects(comm, size, root):
    given = numbers(comm, size)
    different = (1 if comm.rank == root else given, given.astype("f4") if comm.rank == root else given)
    sums = [comm.allreduce(one) for one in (given[None], given.sum(), np.int64(size), [comm.rank], *different)]
    sums += [comm.allreduce((comm.rank, given), MPI.MAXLOC), comm.scan([given]), comm.reduce([given], root=root)]
    given += 1  # no result contains this array itself
    return sums, comm.reduce(given, root=root), comm.exscan(comm.rank), comm.allreduce((size, comm.rank), MPI.MAXLOC)


def scans(comm, size, root):
    given, before = numbers(comm, size), np.zeros(size)
    comm.Exscan(given, before, MPI.MAX)
    found = [comm.rank and before]
    for call in (comm.scan, comm.exscan, partial(comm.reduce, root=root), comm.allreduce):
        found += [call(given[::-1, None]), call(given, np.maximum), call(given.astype(int), MPI.BXOR)]
        found += [call(1 if comm.rank == root else given), call(given, np.logical_or)]
    return found


def distributions_of_objects(comm, size, root):
    parts = [numbers(comm, size // 10) if (task + comm.rank) % 3 else (task, comm.rank) for task in range(comm.size)]
    return comm.scatter(iter(parts), root), comm.gather(parts[0], root), comm.allgather(parts[0]), comm.alltoall(parts)


def distributions(comm, size, root):
    whole, found = numbers(comm, size), np.zeros((2, size))
    part = np.array_split(np.zeros(size), comm.size)[comm.rank]
    comm.Scatterv(whole, part, root)
    comm.Gatherv(part, found[0], root)
    comm.Allgatherv(part, found[1])
    counts = [size // comm.size // (1 + (task + comm.rank) % 3) for task in range(comm.size)]
    comm.Alltoallv(MPI.IN_PLACE, [whole, counts])
    return part, found, whole


def requests(comm, size, root):
    right, left = (comm.rank + root) % comm.size, (comm.rank - root) % comm.size
    given, found, statuses = numbers(comm, size), np.zeros(size + 1), []
    send, never = comm.Issend(given, right, tag=5), comm.irecv(tag=6)
    is_early = send.Test()
    comm.Barrier()
    datatype = MPI.DOUBLE.Create_contiguous(size + 1).Commit()
    receive = comm.Irecv([found, 1, datatype], left)
    datatype.Free()
    are_all = MPI.Request.Testall([receive, never])
    MPI.Request.Cancel(never)
    MPI.Request.Waitall([receive, never], statuses)
    MPI.Request.Wait(send)
    first, second = statuses
    return is_early, are_all, found, first.source, first.tag, first.Get_count(MPI.DOUBLE), second.Is_cancelled()


def communicators(comm, size, root):
    half = comm.Split(comm.rank % 4 / 2, -comm.rank)
    grid = half.Create_cart([half.size], [True])
    others = grid.Dup(), half.Dup(), comm.Dup()
    sends = [one.isend(number, one.rank) for number, one in enumerate(others)]
    found = [one.recv() for one in reversed(others)], others[0].Shift(0, 1), broadcasts(half, size, root % half.size)
    MPI.Request.waitall(sends)
    for one in (half, grid, *others):
        one.Free()
    return found, half == MPI.COMM_NULL


KINDS = (
    broadcasts, reductions, reductions_of_objects, distributions, distributions_of_objects, requests, communicators,
    scans,
)  # fmt: skip


def checksum(value):
    if isinstance(value, list | tuple):
        value = list(map(checksum, value))
    elif isinstance(value, np.ndarray):
        value = value.shape, value.dtype, zlib.crc32(value.tobytes())
    return zlib.crc32(repr(value).encode())


def calls(comm):
    draw = random.Random(0)
    plan = [(kind, size, draw.randrange(comm.size)) for kind in KINDS for size in SIZES]
    draw.shuffle(plan)
    before = [kind(comm, SIZES[-1], 1) for kind in KINDS]  # a restart does this again, and sends nothing
    found = {"before": checksum(before)}
    for step in comm.steps(len(plan)) if hasattr(comm, "steps") else range(len(plan)):
        kind, size, root = plan[step]
        found[kind.__name__, size, root] = checksum(kind(comm, size, root))
    found["after"] = checksum(before)
    return [f"{name}: {comm.gather(one)}" for name, one in found.items()]


if sys.argv[1] == "mpi4py":
    lines = MPI.COMM_WORLD.gather(calls(MPI.COMM_WORLD))
    lines = lines and lines[0]
else:
    lines = tg.run(calls, tasks=int(sys.argv[1]), progress="off")
if lines:
    print("\n".join(lines))
