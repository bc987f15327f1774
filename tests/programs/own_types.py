"""Calls with derived datatypes, a serializer of the program, and `pkl5`. Its argument may be ``mpi4py``."""

import sys
import time

import cloudpickle
import numpy as np
from mpi4py import MPI
from mpi4py.util import dtlib

import taskgraph as tg

MPI.pickle.__init__(cloudpickle.dumps, cloudpickle.loads)

PARTICLE = np.dtype([("id", "u2"), ("mass", "f8"), ("place", "f4", 3)], align=True)
IS_PLAIN = sys.argv[1:] == ["mpi4py"]


def heaviest(given, into, datatype):
    a, b = (np.frombuffer(one, PARTICLE) for one in (given, into))
    assert datatype.extent == PARTICLE.itemsize
    b[:] = np.where(a["mass"] > b["mass"], a, b)


HEAVIEST = MPI.Op.Create(heaviest, commute=True)


def records(comm, step):
    kind = dtlib.from_numpy_dtype(PARTICLE).Commit()
    mine = np.array([(comm.rank, step + comm.rank, (1, 2, at)) for at in range(comm.rank)], PARTICLE)
    everyone, back, swapped, best = (np.zeros(size, PARTICLE) for size in (3, comm.rank, 3, 3))
    comm.Allgatherv([mine, kind], [everyone, [0, 1, 2], kind])
    comm.Scatterv([everyone, [0, 1, 2], [0, 2, 0], kind], [back, kind], root=1)
    everyone["mass"] *= comm.rank - 1
    comm.Alltoall([everyone, kind], [swapped, kind])
    comm.Allreduce([everyone, kind], [best, kind], HEAVIEST)
    kind.Free()
    return everyone, back, swapped, best


def columns(comm, step):
    column = MPI.DOUBLE.Create_vector(2, 1, 3).Create_resized(0, 8).Commit()
    matrix, mine, whole = np.arange(6.0).reshape(2, 3) + step, np.zeros(2), np.zeros((2, 3))
    comm.Scatter([matrix, 1, column], mine)
    comm.Gather(-mine, [matrix, 1, column])
    whole[:, comm.rank] = mine
    comm.Allgather(MPI.IN_PLACE, [whole, 1, column])
    column.Free()
    return matrix, mine, whole


def big_endian(comm, step):
    """mpi4py knows no byte order, so it gets native arrays."""
    order = "=f8" if IS_PLAIN or comm.rank == 1 else ">f8"
    column = MPI.DOUBLE.Create_vector(2, 1, 2).Commit()
    square, row = np.array([[1, 2], [3, step + comm.rank]], order), np.full(2, comm.rank + 0.5, order)
    comm.Bcast([square.reshape(-1)[1:], 1, column], root=step % 3)
    comm.Bcast([row, MPI.DOUBLE], root=step % 3)
    column.Free()
    sums = []
    for size in (2, 150_000) if step in (0, 7) else (2,):  # a long array travels in pieces
        for reduce in comm.Allreduce, comm.Reduce, comm.Scan:
            found = np.zeros(size, order)
            reduce(np.arange(size, dtype=order), found)
            sums.append(found.sum())
    return square.tolist(), row.tolist(), sums


def functions(comm, step):
    scaled = comm.bcast((lambda x, by=step: by * x) if comm.rank == 0 else None)
    return scaled(comm.rank), [one() for one in comm.allgather(lambda rank=comm.rank: rank)]


def large_objects(comm, step):
    from mpi4py.util import pkl5

    comm = pkl5.Intracomm(comm)
    requests = [comm.isend({"data": np.full(2, step)}, (comm.rank + 1) % 3)]
    found = pkl5.Message.probe(comm, (comm.rank - 1) % 3).recv()
    return found, pkl5.Request.waitall(requests), comm.bcast(step)


def main(comm):
    found = []
    for step in getattr(comm, "steps", range)(12):
        time.sleep(0.002)
        found += [repr(one(comm, step)) for one in (records, columns, big_endian, functions, large_objects)]
    return comm.gather(found)


for lines in (main(MPI.COMM_WORLD) if IS_PLAIN else tg.run(main, tasks=3)) or ():
    print(*lines, sep="\n")
