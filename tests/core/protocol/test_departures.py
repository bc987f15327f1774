"""Which ranks will never leave a loop that another one has left."""

from __future__ import annotations

import dis
import inspect

import pytest

from taskgraph.core.protocol.departures import BY_EXCEPTION, Counters, Departure, function_id
from taskgraph.core.protocol.stacks import Frame, threads_of
from taskgraph.state.cpython.flow import last_exit

LINES = {11: "if lost: break", 12: "error = comm.allreduce(error)", 13: "save(u)", 14: "if done: break", 15: "solve()"}


def left_in(line, last=14):
    return Departure(1, Counters(4, 2, 1, 4, function_id("é.py", "main"), line, last))


def is_missed(departure, line, name="main"):
    (stack,) = threads_of(f'Thread 0x1 (most recent call first):\n  File "\\xe9.py", line {line} in {name}\n')
    assert stack == [Frame("\\xe9.py", line, name)]
    return departure.is_missed_at(stack, lambda file, line: LINES[line])


@pytest.mark.parametrize(
    ("departure", "line", "expected"),
    [
        (left_in(14), 15, True),
        (left_in(11), 12, True),
        (left_in(11), 13, False),
        (left_in(14), 12, False),
        (left_in(12, BY_EXCEPTION), 12, True),
        (left_in(12, BY_EXCEPTION), 15, False),
    ],
    ids=["behind each break", "waits", "slow before another break", "waits before the same", "waits too", "may raise"],
)
def test_a_rank_in_the_same_step_is_wrong_only_if_it_cannot_follow(departure, line, expected):
    assert is_missed(departure, line) == expected
    assert not is_missed(departure, line, "another function")


def test_a_further_step_or_meeting_passes_a_departure_unless_the_rank_has_left_too():
    departure = Departure.decode(left_in(11).encode())
    ranks = [Counters(*one, 0, 0, 0, 0) for one in [(4, 2, 0), (5, 2, 0), (4, 3, 0), (9, 9, 1), (3, 2, 0)]]
    assert [departure.is_passed_by(one) for one in ranks] == [False, True, True, False, False]
    assert [departure.is_in_step_of(one) for one in ranks] == [True, False, True, False, False]


def plain(items):
    for item in items:
        if item:
            break  # last
        print(item)
    print(items)


def with_an_inner_loop(items):
    for item in items:
        for one in item:
            if one:
                return
            print(one)  # last
        for one in item:
            if one:
                break
        print(item)


@pytest.mark.parametrize("function", [plain, with_an_inner_loop])
def test_the_last_exit_is_the_last_line_that_may_lead_out_of_the_loop(function):
    lines, first = inspect.getsourcelines(function)
    head = next(one.offset for one in dis.get_instructions(function) if one.opname == "FOR_ITER")
    assert lines[last_exit(function.__code__, head) - first].endswith("# last\n")
