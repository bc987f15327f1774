"""With ``strict=1``, a ``tg.run`` that is not protected ends with an error in place of a warning."""

from __future__ import annotations

import re
import socket
from contextlib import suppress

import pytest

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


def catches_the_error(comm):
    with suppress(tg.UsageError):
        keeps_a_socket(comm)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "reason"),
    [
        (has_no_loop, "without a loop over comm.steps"),
        (returns_a_socket, "the result of task 0 will be lost"),
        (keeps_a_socket, "task 0 cannot be saved from step 4"),
        (catches_the_error, "task 0 cannot be saved from step 4"),
    ],
)
def test_a_warning_becomes_an_error(program, reason, caplog):
    tg.run(program, **OPTIONS)
    assert re.search(f"NOT PROTECTED: .*{reason}", caplog.text)
    with pytest.raises(tg.UsageError, match=rf"NOT PROTECTED \(strict=True\): .*{reason}"):
        tg.run(program, strict=1, **OPTIONS)


def test_a_protected_job_finishes():
    def add(comm):
        total = 0
        for step in comm.steps(4):
            total += step
        return total

    assert tg.run(add, strict=1, **OPTIONS) == 6
