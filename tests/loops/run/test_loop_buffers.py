"""Buffers of loop programs mean what they mean in mpi4py."""

from __future__ import annotations

import array
import sys
import weakref

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.errors import UsageError
from taskgraph.loops.run.comm.buffers import fill, flat, vector

SIX = np.arange(6.0)


@pytest.mark.parametrize(
    ("buffer", "items"),
    [
        (SIX, [0, 1, 2, 3, 4, 5]),
        ([SIX, 2], [0, 1]),
        ([SIX, "d"], [0, 1, 2, 3, 4, 5]),
        ([SIX, 2, "d"], [0, 1]),
        ([SIX, 2, 3, "d"], [3, 4]),
        ([SIX, (2, 3)], [3, 4]),
        ([SIX, (2, 3), "d"], [3, 4]),
        ([SIX.tobytes(), 3, "d"], [0, 1, 2]),
        (array.array("d", [7, 8]), [7, 8]),
        ([None, "B"], []),
        (SIX.reshape(2, 3), [0, 1, 2, 3, 4, 5]),
    ],
)
def test_a_buffer_has_a_count_and_a_displacement(buffer, items):
    assert flat(buffer, "buf").tolist() == items


@pytest.mark.parametrize(
    ("buffer", "parts"),
    [
        (SIX, [[0, 1], [2, 3], [4, 5]]),
        ([SIX, 1], [[0], [1], [2]]),  # one number is the count of each task, not of all
        ([SIX, 1, "d"], [[0], [1], [2]]),
        ([SIX, [3, 1, 2]], [[0, 1, 2], [3], [4, 5]]),
        ([SIX, [3, 1, 2], "d"], [[0, 1, 2], [3], [4, 5]]),
        ([SIX, ([1, 1, 1], [5, 3, 1])], [[5], [3], [1]]),
        ([SIX, (1, 2), "d"], [[0], [2], [4]]),
        ([SIX, np.array([1, 0, 2]), None, "d"], [[0], [], [1, 2]]),
    ],
)
def test_a_buffer_has_a_part_for_each_task(buffer, parts):
    found = vector(buffer, 3, "buf")
    assert [found.part(task).tolist() for task in range(3)] == parts


@pytest.mark.parametrize(
    ("read", "message"),
    [
        (lambda: flat([SIX, 7], "buf"), "buf has 6 items, so it does not contain 7 items starting at index 0"),
        (lambda: flat([SIX, 3, 4, "d"], "buf"), "buf has 6 items, so it does not contain 3 items starting at index 4"),
        (lambda: flat([b"12345", "d"], "buf"), "not a whole number of items of type float64"),
        (lambda: flat(3.0, "buf"), "is not a buffer: use an array here, or the lower-case method"),
        (lambda: flat([1.0, 2.0, 3.0, 4.0, 5.0], "buf"), "list of 5 items: use an array"),
        (lambda: flat(SIX.reshape(2, 3)[:, 0], "buf"), "is not contiguous: send a copy of it"),
        (lambda: fill(np.zeros(6), np.arange(6), "task 1"), "sent items of type int64 for a buffer of type float64"),
        (lambda: vector(SIX, 4, "buf"), "cannot be divided evenly among 4 tasks"),
        (lambda: vector([SIX, [1, 2]], 3, "buf"), "has counts for 2 tasks, but there are 3"),
        (lambda: vector([SIX, [3, 3, 3]], 3, "buf"), "has 6 items, so it does not contain 3 items starting at index 6"),
        (lambda: vector([SIX, (1, 2, 3)], 3, "buf"), "to pass only counts, use a list"),
    ],
)
def test_a_buffer_that_does_not_fit_is_refused(read, message):
    with pytest.raises(UsageError, match=message):
        read()


PAIR = np.dtype([("id", "i4"), ("mass", "f8")])


@pytest.mark.parametrize(
    ("sent", "dtype", "items"),
    [
        (np.array([1, 2], ">f8"), "<f8", [1, 2]),
        (np.array([1, 2], "<i4"), ">i4", [1, 2]),
        (np.array([(1, 2.5)], PAIR.newbyteorder(">")), PAIR, [(1, 2.5)]),
        (np.array([1 + 2j], ">c16"), "<f8", [1, 2]),
        (np.array([1.0, 2.0]), ">c16", [1 + 2j]),
        (np.array([1, 2], "u8"), "i8", [1, 2]),
        (np.array([5], "M8[s]"), "i8", [5]),
        (np.array([(1.0, 2.0)], "f8,f8"), "f8", [1, 2]),
        (np.array([1], ">i2"), "u1", [0, 1]),
        (np.frombuffer(SIX.tobytes(), "u1"), "f8", SIX.tolist()),
        (np.array([]), "i4", []),
    ],
)
def test_a_buffer_of_another_type_gets_the_same_numbers_or_plain_bytes(sent, dtype, items):
    buffer = np.zeros(len(items), dtype)
    assert fill(buffer, sent, "task 1") == sent.nbytes
    assert buffer.tolist() == items


@pytest.mark.parametrize(
    ("sent", "dtype"),
    [
        ("f4", "f8"),
        ("i8", "i4"),
        ("u8", "f8"),
        ("c8", "f8"),
        ("?", "i8"),
        (PAIR, "f8"),
        (PAIR, np.dtype(PAIR.descr, align=True)),
        (PAIR, "f8,i4"),
    ],
)
def test_a_buffer_that_would_get_other_numbers_is_refused(sent, dtype):
    buffer = np.zeros(8, dtype)
    with pytest.raises(UsageError, match=r"task 1 sent items of type .* for a buffer of type .*: use the same type"):
        fill(buffer, np.ones(2, sent), "task 1")
    assert not any(buffer.tobytes())


def test_a_type_beside_a_buffer_does_not_change_its_byte_order():
    assert flat([SIX.astype(">f8"), 2, "d"], "buf").tolist() == [0, 1]
    assert flat([np.array([1 + 2j], ">c16"), "d"], "buf").tolist() == [1, 2]


class OldDLPack:
    """Speaks only DLPack before 1.0."""

    def __init__(self, array):
        self.array = array

    def __dlpack__(self, stream=None):
        return self.array.__dlpack__()

    def __dlpack_device__(self):
        return self.array.__dlpack_device__()


class NewDLPack(OldDLPack):
    def __dlpack__(self, **options):
        return self.array.__dlpack__(**options)


def test_a_buffer_that_speaks_only_an_old_dlpack_receives():
    def main(comm):
        total, other = np.zeros((2, 2)), np.zeros(1)
        for step in comm.steps(3):
            comm.Allreduce(OldDLPack(np.ones((2, 2))), OldDLPack(total))
            request = comm.Irecv(OldDLPack(other), 1 - comm.rank)
            comm.Send(np.full(1, step + comm.rank, float), 1 - comm.rank)
            request.Wait()
        return total.tolist(), other.tolist()

    assert tg.run(main, tasks=2, progress="off") == ([[2, 2], [2, 2]], [3])


def test_memory_that_dlpack_calls_read_only_stays_so():
    assert not flat(NewDLPack(np.frombuffer(bytes(8))), "buf").flags.writeable


def test_an_export_ends_before_its_capsule_which_may_own_it():
    """The buffers of mpi4py's own tests free the description of their memory with the capsule."""

    class Exporter(OldDLPack):
        def __dlpack__(self, stream=None):
            view = self.array[:]  # it lives as long as the export
            capsules.append(view.__dlpack__())
            weakref.finalize(view, lambda: holders.append(sys.getrefcount(capsules[0])))
            return capsules[-1]

    capsules, holders = [], []
    buffer = flat(Exporter(np.zeros(1)), "buf")
    del buffer
    afterwards = sys.getrefcount(capsules[0])
    assert holders[0] > afterwards
