"""Reductions of loop programs do what they do in mpi4py, on any number of processes, or refuse the buffers."""

from __future__ import annotations

import collections
from unittest import mock

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.loops.run.comm import pieces
from taskgraph.thresholds import VERY_LONG_ARRAY_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("method", ["Allreduce", "Reduce", "Scan", "Exscan", "Reduce_scatter_block"])
@pytest.mark.parametrize(("dtype", "size"), [(int, 3), ("f4", 3), (float, 2), (float, 5)])
def test_a_reduction_into_a_buffer_of_another_type_or_size_is_refused(method, dtype, size):
    def reduces(comm):
        getattr(comm, method)(np.ones(3), np.zeros(size, dtype))

    with pytest.raises(tg.UsageError, match=f"sendbuf .*3 items.* {size}"):
        tg.run(reduces, tasks=1, progress="off")


@pytest.mark.slow
@pytest.mark.parametrize("method", ["reduce", "scan", "exscan", "Reduce", "Scan", "Exscan"])
@pytest.mark.parametrize("op", [None, np.maximum])
def test_long_arrays_are_combined_in_pieces(method, op):
    def reduces(comm):
        array = np.ones(VERY_LONG_ARRAY_BYTES // 8)
        getattr(comm, method)(array, *[array.copy()] * method.istitle(), op=op)

    name = method.lower().removeprefix("ex")
    with mock.patch.object(pieces, name, side_effect=InterruptedError), pytest.raises(InterruptedError):
        tg.run(reduces, tasks=3, progress="off")


def different_types(comm):
    total = np.zeros(3, [np.int64, np.float64][comm.rank])
    for _ in comm.steps(2):
        comm.Allreduce(np.ones_like(total), total)


def test_tasks_whose_buffers_have_different_types_are_refused():
    with pytest.raises(tg.UsageError, match="all tasks need buffers of the same size and type"):
        tg.run(different_types, tasks=2, progress="off")


def update(a, b):
    a.update(b)
    return a


@pytest.mark.slow
@pytest.mark.parametrize("method", ["reduce", "allreduce", "scan", "exscan"])
@pytest.mark.parametrize("op", [update, lambda a, b: update(b, a)])
def test_an_operation_may_change_its_arguments_and_the_objects_of_the_program_stay_as_they_are(method, op):
    def counts(comm):
        words = collections.Counter({comm.rank: 1})
        found = getattr(comm, method)(words, op=op)
        return comm.gather((words, found))

    given, found = zip(*tg.run(counts, tasks=3, progress="off"), strict=True)
    assert given == ({0: 1}, {1: 1}, {2: 1})
    assert {0: 1, 1: 1} in found or {0: 1, 1: 1, 2: 1} in found


OPERATIONS = """
    import sys
    import numpy as np
    from mpi4py import MPI
    import taskgraph as tg

    def combine(given, changed, datatype):
        a, b = np.frombuffer(given), np.frombuffer(changed)
        assert datatype == MPI.DOUBLE
        b[:] = 2 * a + b

    OWN, PAIR = MPI.Op.Create(combine), MPI.Op.Create(lambda a, b, datatype: (a, b))

    def reduce(comm, step, own):
        total, is_all, part = np.zeros(2), np.zeros(4, int), np.zeros(1 + 2 * comm.rank)
        mine = np.array([step, comm.rank], float)
        found = []
        for method in (comm.Allreduce, comm.Reduce, comm.Scan):
            method(mine, total, op=own)
            found += total.tolist()
        comm.Allreduce(np.arange(4) * (step + comm.rank), is_all, op=MPI.LAND)
        comm.Reduce_scatter(np.arange(4.0), part)
        return [*found, is_all.tolist(), part.tolist(), comm.allreduce(comm.rank, op=PAIR), mine.tolist()]

    def loop(comm):
        own, found = MPI.Op.Create(combine), []
        for step in comm.steps(3):
            found.append(reduce(comm, step, own))
        return found

    if sys.argv[1:]:
        found = [reduce(MPI.COMM_WORLD, step, OWN) for step in range(3)]
        print(found if MPI.COMM_WORLD.rank == 0 else "")
    else:
        print(tg.run(loop, tasks=2, progress="off") or "")
"""


@pytest.mark.soak
def test_reductions_with_operations_of_mpi4py_give_the_same_as_in_mpi4py(mpirun):
    expected = mpirun.run(OPERATIONS, ranks=2, args=["mpi4py"]).stdout.strip()
    assert "(0, 1)" in expected
    for ranks in (1, 2):
        job = mpirun.run(OPERATIONS, ranks=ranks, env={"TASKGRAPH_REHEARSE": "1"} if ranks == 1 else {})
        assert job.stdout.strip() == expected, job.stderr


FAILS = """
    import numpy as np
    from mpi4py import MPI
    import taskgraph as tg

    def fails(comm):
        comm.Allreduce(np.ones(3), np.zeros(3), op=MPI.Op.Create(lambda a, b, datatype: 1 / 0))

    tg.run(fails, tasks=2, progress="off")
"""


def test_an_error_in_an_operation_is_an_error_of_the_program(mpirun):
    stderr = mpirun.run(FAILS, ranks=1).stderr
    assert "ZeroDivisionError: division by zero\nin task 0" in stderr
    assert "MPI_ABORT" not in stderr
