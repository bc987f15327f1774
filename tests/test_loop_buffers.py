"""Buffers of loop programs mean what they mean in mpi4py."""

from __future__ import annotations

import array

import numpy as np
import pytest

from taskgraph.errors import UsageError
from taskgraph.loop.buffers import fill, flat, vector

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
        (lambda: flat([SIX, 7], "buf"), "buf has 6 items, and not 7 from item 0 on"),
        (lambda: flat([SIX, 3, 4, "d"], "buf"), "buf has 6 items, and not 3 from item 4 on"),
        (lambda: flat([b"12345", "d"], "buf"), "no whole number of items of type float64"),
        (lambda: flat(3.0, "buf"), "is no buffer: use an array here, or the lower-case method"),
        (lambda: flat([1.0, 2.0, 3.0, 4.0, 5.0], "buf"), "list of 5 items: use an array"),
        (lambda: flat(SIX.reshape(2, 3)[:, 0], "buf"), "is not contiguous: send a copy of it"),
        (lambda: fill(np.zeros(6), np.arange(6), "task 1"), "sent items of type int64 for a buffer of type float64"),
        (lambda: vector(SIX, 4, "buf"), "cannot be divided evenly among 4 tasks"),
        (lambda: vector([SIX, [1, 2]], 3, "buf"), "has counts for 2 tasks, and there are 3"),
        (lambda: vector([SIX, [3, 3, 3]], 3, "buf"), "has 6 items, and not 3 from item 6 on"),
        (lambda: vector([SIX, (1, 2, 3)], 3, "buf"), "give counts alone as a list"),
    ],
)
def test_a_buffer_that_does_not_fit_is_refused(read, message):
    with pytest.raises(UsageError, match=message):
        read()
