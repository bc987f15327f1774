"""A ``tg.run`` that would lose state ends with an error, and one that would lose only time gets a warning."""

from __future__ import annotations

import re
import socket
from contextlib import suppress

import numpy as np
import pytest
from contourpy import contour_generator

import taskgraph as tg

OPTIONS = {"tasks": 1, "progress": "off", "rehearse": 1}


def has_no_loop(comm):
    return comm.rank


def returns_a_socket(comm):
    for _ in comm.steps(2):
        pass
    with socket.socket() as result:
        return result


def keeps_a_socket(comm):
    kept = []
    for step in comm.steps(6):
        if step == 3:
            with socket.socket() as one:
                kept.append(one)
    return len(kept)


CONTOURS = contour_generator(z=np.eye(4))


def uses_a_hidden_state(comm):
    for _ in comm.steps(2):
        CONTOURS.lines(0.5)


def catches_the_error(comm):
    with suppress(tg.UsageError):
        uses_a_hidden_state(comm)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "reason"),
    [
        (has_no_loop, "without a loop over comm.steps"),
        (returns_a_socket, "the result of task 0 will be lost"),
        (keeps_a_socket, "task 0 cannot be saved from step 4"),
    ],
)
def test_a_finding_that_costs_only_time_is_a_warning(program, reason, caplog):
    tg.run(program, **OPTIONS)
    assert re.search(f"NOT PROTECTED: .*{reason}", caplog.text)


@pytest.mark.parametrize("program", [uses_a_hidden_state, catches_the_error])
def test_lost_state_is_an_error_unless_the_risk_is_accepted(program, caplog):
    with pytest.raises(tg.UsageError, match=r"NOT PROTECTED: global CONTOURS .* pass strict=False"):
        tg.run(program, **OPTIONS)
    tg.run(program, strict=False, **OPTIONS)
    assert re.search("NOT PROTECTED: global CONTOURS", caplog.text)


def test_a_protected_job_finishes():
    def add(comm):
        total = 0
        for step in comm.steps(4):
            total += step
        return total

    assert tg.run(add, **OPTIONS) == 6
