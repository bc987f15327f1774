"""What the bytecode of a function tells about its loop. Compilers of Python differ, the answers do not."""

from __future__ import annotations

import contextlib
import sys
import types

import pytest

from taskgraph.state.cpython import flow

FOUND = types.SimpleNamespace()


def call():
    """Stand for a function that may raise an exception."""


class Head:
    """Iterates over 2, 1, 0, and finds out about the loop what it can. Only the loop refers to it."""

    def __init__(self):
        self.frame = sys._getframe(1)
        self.left = 3

    def __iter__(self):
        FOUND.is_loop = flow.is_loop(self.frame.f_code, self.frame.f_lasti)
        return self

    def __next__(self):
        self.at = self.frame.f_lasti
        place = self.frame.f_code, self.at
        FOUND.alive, FOUND.rebound = flow.live_after(*place), flow.rebound_after(*place)
        FOUND.may_be_left = flow.may_be_left_otherwise(*place)
        if not self.left:
            FOUND.is_left = self.frame = None
            raise StopIteration
        self.left -= 1
        return self.left

    def __del__(self):
        if self.frame is not None:
            FOUND.is_left = not flow.is_left_as_at_its_end(self.frame.f_code, self.at, self.frame.f_lasti)


def reads_later():
    unused, later, old, new = 0, 1, 2, 3  # noqa: F841
    for step in Head():
        old, new = new, old
        last = step
    return later + last


def calls_a_closure():
    seen, total = [], 0

    def add():
        seen.append(total)

    for step in Head():
        total = step
        add()


@pytest.mark.parametrize(
    ("function", "alive", "rebound"),
    [(reads_later, {"later", "old", "new", "last"}, set()), (calls_a_closure, {"add", "total"}, {"total"})],
)
def test_variables_that_are_read_before_they_are_assigned_are_alive(function, alive, rebound):
    function()
    assert (FOUND.alive - {"total"}, FOUND.rebound) == (alive - {"total"}, rebound)


def ends():
    for _ in Head():
        call()
    return 1


def breaks():
    for step in Head():
        if step == 1:
            call()
            break
    return 1


def breaks_within_blocks():
    with contextlib.nullcontext():
        for step in Head():
            try:
                if step == 1:
                    break
            finally:
                call()
    call()


def breaks_past_else():
    for step in Head():
        if step == 1:
            break
    else:
        call()
    return 1


def returns():
    for step in Head():
        if step == 1:
            return step + 1
    return 1


def returns_a_constant():
    for step in Head():
        if step == 1:
            return 7
    call()
    return 1


def begins_again():
    for _ in range(2):
        for step in Head():
            if step == 1:
                break
        else:
            continue
        call()


def catches():
    try:
        for step in Head():
            1 / (step - 1)
    except ZeroDivisionError:
        call()


def raises():
    try:
        for step in Head():
            1 / (step - 1)
    finally:
        call()


@pytest.mark.parametrize(
    ("function", "is_left"),
    [
        (ends, None),
        (breaks, False),
        (breaks_past_else, True),
        (returns, True),
        (returns_a_constant, True),
        (begins_again, True),
        (catches, True),
    ],
)
def test_a_loop_may_go_on_elsewhere_than_after_its_last_step(function, is_left):
    function()
    assert FOUND.is_loop
    assert (FOUND.may_be_left, FOUND.is_left) == (bool(is_left), is_left)


def test_what_may_go_on_elsewhere_is_never_missed():
    """`with` may swallow an exception, so the loop may be left by one."""
    breaks_within_blocks()
    assert FOUND.may_be_left
    assert not FOUND.is_left


def test_a_caller_may_catch_what_ends_the_loop():
    def catches_it():
        with contextlib.suppress(ZeroDivisionError):
            return calls(raises)
        return None

    def calls(function):
        frame = sys._getframe(1)
        FOUND.is_caught = flow.may_catch(frame.f_code, frame.f_lasti)
        function()

    catches_it()
    assert FOUND.is_caught
    assert not FOUND.may_be_left  # by itself, `raises` only raises
    with pytest.raises(ZeroDivisionError):
        raises()


def sums():
    return sum(step for step in Head())


def enumerates():
    return list(enumerate(Head()))


@pytest.mark.parametrize("function", [sums, enumerates])
def test_only_a_for_loop_of_a_plain_function_is_a_loop(function):
    function()
    assert not FOUND.is_loop
