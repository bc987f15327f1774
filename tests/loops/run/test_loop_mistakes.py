"""Calls of `comm` that do not fit together end the job with their names."""

from __future__ import annotations

import copy

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.loops.run.comm.requests import Request


def each_is_the_root(comm):
    comm.bcast(comm.rank, root=comm.rank)


def only_the_root_broadcasts(comm):
    if comm.rank == 0:
        comm.bcast(1)


def the_root_does_not_gather(comm):
    if comm.rank:
        comm.gather(1)


def only_one_reduces(comm):
    if comm.rank:
        comm.allreduce(1)


def waits_for_any(comm):
    Request.waitany([comm.irecv(source=1 - comm.rank, tag=tag) for tag in (3, 4)])


def both_send_synchronously(comm):
    comm.ssend(1, 1 - comm.rank)
    comm.recv()


def reduces_different_sizes(comm):
    given = np.ones(1 if comm.rank else 3)
    comm.Reduce(given, given.copy())


def reduces_by_different_operations(comm):
    comm.allreduce(1, op=min if comm.rank else max)


def sends_itself(comm):
    comm.bcast(copy.deepcopy({"comm": comm}))


def uses_a_freed_communicator(comm):
    other = comm.Dup()
    other.Free()
    other.barrier()


MISTAKES = {
    each_is_the_root: r"task \d called bcast\((root=1)?\) as its collective number 1, but task \d ended without this",
    only_the_root_broadcasts: r"task 0 called bcast\(\) as its collective number 1, but task 1 ended without this",
    the_root_does_not_gather: r"task 1 called gather\(\) as its collective number 1, but task 0 ended without this",
    only_one_reduces: r"task 0 has ended; task 1 waits for task 0 in line \d+ .* at `comm.allreduce\(1\)`",
    waits_for_any: "task 0 waits for task 1 with tag 3 or task 1 with tag 4 in line",
    both_send_synchronously: r"task 0 waits for task 1 .* at `comm.ssend",
    reduces_different_sizes: "combines 3 items of type float64 with 1 of type float64",
    reduces_by_different_operations: r"called allreduce\(op=MAX\) .* allreduce\(op=MIN\)",
    sends_itself: "comm, its requests and its files belong to one task",
    uses_a_freed_communicator: "this communicator was used after Free",
}


def in_each_step(comm, mistake):
    for _ in comm.steps(3):
        mistake(comm)


@pytest.mark.slow
@pytest.mark.parametrize("mistake", MISTAKES)
def test_a_mistake_is_named_in_one_process(mistake):
    with pytest.raises(tg.TaskgraphError, match=MISTAKES[mistake]):
        tg.run(in_each_step, args=(mistake,), tasks=2, progress="off")


@pytest.mark.slow
@pytest.mark.soak_except(0)
@pytest.mark.parametrize("mistake", [only_the_root_broadcasts, waits_for_any, both_send_synchronously])
def test_a_mistake_is_named_under_mpi(mistake):
    with pytest.raises(tg.TaskgraphError, match=MISTAKES[mistake]):
        tg.testing.run(in_each_step, args=(mistake,), ranks=2)


@pytest.mark.soak
def test_abort_ends_the_job_with_its_code(mpirun):
    program = """
        import taskgraph as tg
        tg.run(lambda comm: comm.Abort(7) if comm.rank else comm.recv(), name="aborts")
    """
    assert mpirun.run(program, ranks=2).status == 7
