"""The methods of `comm`: what they return on any number of processes, and what they refuse."""

from __future__ import annotations

import subprocess
import sys
import textwrap
from functools import cache

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.loops.run.comm.grid import balanced
from taskgraph.loops.run.comm.requests import Request
from taskgraph.testing import spmd

REDUCTIONS = """
    import hashlib
    import numpy as np
    import taskgraph as tg

    def reduce(comm):
        numbers = np.random.default_rng(comm.rank).normal(size=30_000) * 10.0 ** (comm.rank % 5)
        long, short, found = np.empty(30_000), np.empty(3), []
        comm.Allreduce(numbers, long)  # before the loop, where results are kept for a restart
        for step in comm.steps(3):
            comm.Allreduce(numbers, long)
            comm.Allreduce(numbers[:3], short)
            found += [long.tobytes(), short.tobytes(), comm.allreduce(float(numbers[step])), comm.allgather(comm.rank)]
            comm.barrier()
            total = np.empty(2)
            comm.Reduce_scatter_block(np.full(2 * comm.size, numbers[0]), total)
            found += [total.tobytes(), comm.reduce(numbers[0]), comm.scan(comm.rank)]
        return found

    for tasks in (8, 11):
        found = tg.run(reduce, tasks=tasks, progress="off")
        if found is not None:
            print(hashlib.sha256(repr(found).encode()).hexdigest())
"""


@cache
def reductions_on_one_rank() -> str:
    done = spmd.run(REDUCTIONS, ranks=1)
    assert done.status == 0 and len(done.stdout.split()) == 2, done
    return done.stdout


@pytest.mark.soak
@pytest.mark.parametrize(("ranks", "on_each_host"), [(2, None), (3, None), (4, None), (8, None), (4, 2), (8, 3)])
def test_reductions_have_the_same_bits_on_any_number_of_processes(mpirun, ranks, on_each_host):
    env = {"TASKGRAPH_RANKS_PER_HOST": str(on_each_host)} if on_each_host else {}
    done = mpirun.run(REDUCTIONS, ranks=ranks, env=env)
    assert (done.status, done.stdout) == (0, reductions_on_one_rank()), done


FIRST_MESSAGES = """
    import numpy as np
    import taskgraph as tg
    from taskgraph import thresholds

    thresholds.ALL_OPEN = 0  # as if there were thousands of ranks

    def talk(comm):
        total = 0.0
        for step in comm.steps(20):
            far = (comm.rank + step) % comm.size
            comm.send(np.full(5000, float(step)), far)
            total += comm.recv()[0] + comm.allreduce(comm.rank)
        return total

    found = tg.run(talk, tasks=4, progress="off")
    if found is not None:
        print(found)
"""


@pytest.mark.soak
def test_a_rank_hears_from_others_that_it_has_not_prepared_for(mpirun):
    assert mpirun.run(FIRST_MESSAGES, ranks=4).stdout == "310.0\n"


def floods(comm):
    """Task 0 sends far more than task 1 has room for, and the last value is read first."""
    got = 0
    for _ in comm.steps(2):
        if comm.rank == 0:
            for number in range(5000):
                comm.send(number, 1, tag=1)
            comm.send("last", 1, tag=2)
        else:
            assert comm.recv(source=0, tag=2) == "last"
            got += sum(comm.recv(source=0, tag=1) for _ in range(5000))
    return comm.allreduce(got)


def test_a_sender_that_has_to_wait_continues_when_nobody_else_can():
    assert tg.run(floods, tasks=2, progress="off") == 2 * sum(range(5000))


def both_send_large_ones_first(comm):
    other = 1 - comm.rank
    for step in comm.steps(3):
        mine = np.full(1_000_000, float(comm.rank + step))
        comm.send(mine, other)
        mine[:] = -1.0  # the other gets what was sent
        found = comm.recv(source=other)
    return float(found[0]), float(found[-1])


def test_both_may_send_first_whatever_the_size():
    assert tg.run(both_send_large_ones_first, tasks=2, progress="off") == (3.0, 3.0)


def halos(comm):
    whole = np.arange(48.0).reshape(6, 8)
    grid = comm.grid((2, 0), periods=(True, False))
    assert grid.dims == [2, comm.size // 2]
    rows, columns = 6 // grid.dims[0], 8 // grid.dims[1]
    top, left = grid.coords[0] * rows, grid.coords[1] * columns
    mine = np.full((rows + 2, columns + 2), -1.0)
    for _ in comm.steps(2):
        mine[1:-1, 1:-1] = whole[top : top + rows, left : left + columns]
        grid.halo(mine)
    padded = np.full((8, 10), -1.0)
    padded[1:-1, 1:-1] = whole
    padded[0], padded[-1] = padded[-2], padded[1]  # a ring in the first dimension
    return comm.allreduce(int((mine == padded[top : top + rows + 2, left : left + columns + 2]).all()))


@pytest.mark.slow
@pytest.mark.parametrize("tasks", [2, 4, 8])
def test_halo_fills_the_border_with_corners(tasks):
    assert tg.run(halos, tasks=tasks, progress="off", rehearse=1) == tasks


def walks(comm):
    grid = comm.Create_cart([2, 2], periods=[True, False])
    there = grid.coords
    there[0] += 1  # the grid keeps its own
    column = grid.Sub([True, False])
    return grid.Get_cart_rank(there), grid.topo, (column.dims, column.periods, column.coords)


def test_a_grid_returns_lists_as_mpi4py_does():
    assert tg.run(walks, tasks=4, progress="off") == (2, ([2, 2], [1, 0], [0, 0]), ([2], [1], [0]))


def forms_a_smaller_grid(comm):
    grid = comm.Create_cart([2, 1])
    return comm.allgather(grid.coords if grid else None)


def test_tasks_beyond_a_grid_are_not_in_it():
    assert tg.run(forms_a_smaller_grid, tasks=4, progress="off") == [[0, 0], [1, 0], None, None]


def test_a_grid_is_as_even_as_possible():
    assert balanced(12, (0, 0)) == (4, 3)
    assert balanced(18, (0, 0, 0)) == (3, 3, 2)
    assert balanced(12, (0, 2)) == (6, 2)
    with pytest.raises(tg.UsageError, match=r"dims=\(5, 0\) does not fit 12 tasks"):
        balanced(12, (5, 0))


def looks_first(comm):
    """A value that was looked at stays behind those that the same task has sent before it."""
    if comm.rank == 1:
        for tag in (1, 2, 3):
            comm.send(tag, 0, tag=tag)
        return None
    comm.probe(source=1, tag=2)
    return [comm.recv(source=1) for _ in range(3)]


def test_a_value_that_was_looked_at_keeps_its_place():
    assert tg.run(looks_first, tasks=2, progress="off") == [1, 2, 3]


def requests(comm):
    other = 1 - comm.rank
    for step in comm.steps(2):
        opened = [comm.irecv(source=other, tag=tag) for tag in range(3)]
        for tag in (2, 0, 1):
            comm.send((step, tag), other, tag=tag)
        found = sorted(Request.waitany(opened) for _ in opened)
        assert Request.waitany(opened)[0] < 0  # none is open
        comm.send("probed", other)
        message = comm.mprobe(source=other)
        found.append(message.recv())
        buffer = np.full(2, comm.rank)
        comm.Sendrecv_replace(buffer, other, source=other)
        found.append(buffer.tolist())
    return found


def test_requests_and_messages_complete_one_by_one():
    found = tg.run(requests, tasks=2, progress="off", rehearse=1)
    assert found == [(0, (1, 0)), (1, (1, 1)), (2, (1, 2)), "probed", [1, 1]]


def some_requests(comm):
    opened = [comm.irecv(source=0, tag=tag) for tag in range(3)]
    found = [Request.testsome(opened)]
    for tags in ((2, 0), (1,)):
        for tag in tags:
            comm.send(10 * tag, 0, tag=tag)
        found.append(Request.waitsome(opened))
    return [*found, Request.waitsome(opened)]


def test_some_requests_complete_together():
    assert tg.run(some_requests, tasks=1, progress="off") == [([], []), ([0, 2], [0, 20]), ([1], [10]), (None, None)]


def edges(comm):
    """Exchange the edges of a ring by requests that are made once, and wait as programs of mpi4py do."""
    from mpi4py import MPI

    left, right = (comm.rank - 1) % comm.size, (comm.rank + 1) % comm.size
    u = np.arange(4.0) + 10 * comm.rank
    requests = [
        comm.Recv_init(u[:1], left, tag=0),
        comm.Recv_init(u[-1:], right, tag=1),
        comm.Send_init(u[-2:-1], right, tag=0),
        comm.Send_init(u[1:2], left, tag=1),
    ]
    for step in comm.steps(5):
        MPI.Prequest.Startall(requests)
        MPI.Request.Waitall([*requests, MPI.REQUEST_NULL])
        u[1:-1] = (u[:-2] + u[2:]) / 2 + step
        extra = [MPI.REQUEST_NULL, comm.irecv(source=left)]
        comm.send(step, right)
        while any(extra):
            assert MPI.Request.waitany(extra) == (1, step)
        assert extra[1] == MPI.REQUEST_NULL
    return MPI.Request.Waitall([MPI.REQUEST_NULL]), comm.gather(u.tolist())


@pytest.mark.slow
def test_persistent_requests_and_the_functions_of_mpi4py_that_wait():
    expected = np.arange(4.0) + 10 * np.arange(3)[:, None]
    for step in range(5):
        expected[:, 0], expected[:, -1] = np.roll(expected[:, -2], 1), np.roll(expected[:, 1], -1)
        expected[:, 1:-1] = (expected[:, :-2] + expected[:, 2:]) / 2 + step
    for rehearse in (0, 1):
        assert tg.run(edges, tasks=3, progress="off", rehearse=rehearse) == (True, expected.tolist())


def sends_from_fortran_order(comm):
    from mpi4py import MPI

    u, row = np.asfortranarray(np.arange(12.0).reshape(3, 4)), np.zeros(4)
    first_row = MPI.DOUBLE.Create_vector(4, 1, 3).Create_resized(0, 8).Commit()
    comm.Sendrecv([u.ravel("K")[:10], 1, first_row], 0, recvbuf=row)
    column = MPI.DOUBLE.Create_contiguous(3).Commit()
    comm.Sendrecv(np.full(3, -1.0), 0, recvbuf=[u, (1, 2), column])  # behind two columns
    return row.tolist(), u[0].tolist()


def test_a_derived_datatype_follows_the_order_in_memory():
    expected = [0.0, 1.0, 2.0, 3.0], [0.0, 1.0, -1.0, 3.0]
    assert tg.run(sends_from_fortran_order, progress="off") == expected


@pytest.mark.soak
def test_the_first_request_may_be_made_within_the_call_that_waits_for_it():
    code = """
        import taskgraph as tg
        from mpi4py import MPI
        print(tg.run(lambda comm: MPI.Request.Waitall([comm.isend(1, dest=0)]), name="waits", progress="off"))
    """
    command = [sys.executable, "-c", textwrap.dedent(code)]
    assert subprocess.run(command, capture_output=True, text=True, timeout=60).stdout == "True\n"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "instead"),
    [("Ibcast", "use Bcast, which blocks"), ("Bcast_init", "call Bcast in each step"), ("Get_group", "use Split")],
)
def test_a_method_that_is_missing_names_another_one(name, instead):
    with pytest.raises(NotImplementedError, match=rf"comm\.{name} is not implemented: {instead}"):
        tg.run(lambda comm: getattr(comm, name), name="missing", progress="off")


ALL_METHODS = """
    from mpi4py import MPI
    import taskgraph as tg

    def look(comm):
        unknown = []
        for name in dir(MPI.Cartcomm):
            if name[0] == "_":
                continue
            try:
                getattr(comm.grid(1), name)
            except NotImplementedError:
                pass
            except AttributeError:
                unknown.append(name)
        return unknown

    print(tg.run(look, progress="off"))
"""


@pytest.mark.soak
def test_every_method_of_mpi4py_is_there_or_named(mpirun):
    assert mpirun.run(ALL_METHODS, ranks=1).stdout == "[]\n"


def opposite_ranks(comm):
    half = comm.size / 2  # a float, which mpi4py takes too
    opposite = comm.rank + half if comm.rank < half else comm.rank - half
    comm.send(comm.rank, opposite)
    return comm.gather(comm.recv(source=opposite))


def test_a_rank_may_be_a_float_without_a_fraction():
    assert tg.run(opposite_ranks, tasks=4, progress="off") == [2, 3, 0, 1]


def gets_its_own_object(comm):
    own = [comm.rank]
    found = [
        comm.bcast(own),
        comm.allreduce(own, op=max),
        comm.allgather(own)[comm.rank],
        comm.scatter([own] * comm.size),
        comm.alltoall([own] * comm.size)[comm.rank],
        comm.scan(own),
        (comm.gather(own) or [[]])[0],
    ]
    return [one is own for one in found]


@pytest.mark.parametrize("tasks", [1, 2])
def test_what_a_collective_returns_is_a_copy_as_in_mpi4py(tasks):
    assert not any(tg.run(gets_its_own_object, tasks=tasks, progress="off"))


NO_COLOR = """
    from mpi4py import MPI
    import taskgraph as tg

    def split(comm):
        part, found = comm.Split(0 if comm.rank else MPI.UNDEFINED), 0
        for step in comm.steps(5):
            if part != MPI.COMM_NULL:
                found += part.allreduce(step)
        return comm.allgather(found)

    print(tg.run(split, tasks=3, progress="off"), tg.run(split, tasks=3, progress="off", rehearse=1))
"""


@pytest.mark.soak
def test_a_task_without_a_color_gets_the_null_communicator_of_mpi4py(mpirun):
    assert mpirun.run(NO_COLOR, ranks=1).stdout == "[0, 20, 20] [0, 20, 20]\n"


def wrong_arguments(comm, call):
    call(comm)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda comm: comm.send(1, 7), "dest=7 is out of range: valid tasks are 0 to 1"),
        (lambda comm: comm.recv(source="0"), "source='0' is out of range"),
        (lambda comm: comm.send(1, 0.5), "dest=0.5 is out of range"),
        (lambda comm: comm.send(1, 0, tag=-3), "tag=-3 is invalid"),
        (lambda comm: comm.Recv(np.zeros((4, 4))[:, 1], source=0), "not contiguous"),
        (lambda comm: comm.bcast(1, root=2), "root=2 is out of range"),
        (lambda comm: comm.grid((3, 1)), "does not fit 2 tasks"),
    ],
)
def test_a_wrong_argument_is_named(call, message):
    with pytest.raises(tg.UsageError, match=message):
        tg.run(wrong_arguments, args=(call,), tasks=2, progress="off")


def splits_in_each_step(comm):
    kept, total = comm.Dup(), 0
    for step in comm.steps(9000):
        part = comm.Split(step % 2)
        total += part.allreduce(1) + kept.allreduce(1)
        part.Free()
    return total


@pytest.mark.slow
def test_a_program_may_make_any_number_of_communicators_if_it_frees_them():
    assert tg.run(splits_in_each_step, progress="off") == 18_000


def keeps_requests_open(comm):
    other, found, send, later = 1 - comm.rank, [], None, []
    for step in comm.steps(4):
        if send is not None:
            found.append(later[-1].recv())
            send.wait()
        later.append(comm.Dup())
        if step:
            later[0].send("unread", other)
        send = later[-1].issend(step, other)
    return found


def test_synchronous_sends_and_new_communicators_last_across_boundaries():
    assert tg.run(keeps_requests_open, tasks=2, progress="off", rehearse=1) == [0, 1, 2]


def many_synchronous_sends(comm):
    for _ in comm.steps(3):
        receives = [comm.irecv() for _ in range(2000)]
        Request.waitall([comm.issend(number, 1 - comm.rank) for number in range(2000)])
        found = Request.waitall(receives)
    return found


@pytest.mark.soak
def test_two_ranks_may_owe_each_other_more_acknowledgments_than_may_be_on_the_way():
    assert tg.testing.run(many_synchronous_sends, ranks=2) == list(range(2000))


def has_a_buffer_called_recv(comm):
    own = comm.state(send=np.ones(1), recv=np.zeros(1), other=1 - comm.rank, got=[])
    for _ in comm.steps(6 if comm.rank else 0):
        comm.Sendrecv(own.send, own.other, recvbuf=own.recv)
        own.send += 1
    for step in comm.steps(0 if comm.rank else 12):
        if step % 2:
            comm.Sendrecv(own.send, own.other, recvbuf=own.recv)
            own.got.append(own.recv[0])
    return own.got


def test_a_step_that_has_sent_does_not_begin_again_whatever_its_variables_are_called():
    assert tg.run(has_a_buffer_called_recv, tasks=2, progress="off", rehearse=1) == [1, 2, 3, 4, 5, 6]


def receives_in_an_inner_loop(comm):
    found = []
    for value in comm.steps(0 if comm.rank else 1):
        while True:
            more = comm.recv()
            value += more
            found.append(value)
            if not more:
                break
    for step in comm.steps(4 if comm.rank else 0):
        comm.send(3 - step, 0)
    return found


def test_a_receive_to_which_an_inner_loop_has_come_back_is_not_the_start_of_a_step():
    assert tg.run(receives_in_an_inner_loop, tasks=2, progress="off", rehearse=1) == [3, 5, 6, 6]


def draws(comm):
    own, other = comm.state(drawn=[comm.rng.random()]), comm.Dup()
    for _ in comm.steps(3):
        own.drawn += [comm.rng.random(), other.rng.random()]
        other = comm.Dup()
    return comm.allreduce(own.drawn)


def test_each_task_has_a_generator_that_follows_from_the_seed_and_survives():
    found = tg.run(draws, tasks=2, progress="off")
    assert len(set(found)) == 14
    assert found == tg.run(draws, tasks=2, progress="off", rehearse=1) != tg.run(draws, tasks=2, progress="off", seed=5)
