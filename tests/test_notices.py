"""A message begins on a line of its own, wherever standard error leads."""

import os
import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.notices import with_own_lines, write_lines


@pytest.mark.parametrize(
    ("before", "after"),
    [("", "a\nb\n"), ("a line\n", "a line\na\nb\n"), ("\r 5%|#   |", "\r 5%|#   |\na\nb\n")],
    ids=["empty", "whole line", "bar"],
)
def test_in_a_file_an_open_line_is_ended_and_no_empty_one_is_added(tmp_path, before, after):
    log = tmp_path / "log"
    log.write_bytes(before.encode())
    with log.open("a") as stream:
        write_lines(stream, ["a", "b"])
    assert log.read_bytes() == after.encode()


def test_on_a_terminal_a_message_takes_the_place_of_the_bar():
    screen, terminal = os.openpty()
    with open(screen, "rb", buffering=0) as shown, open(terminal, "w") as stream:
        write_lines(stream, ["a"])
        assert shown.read(100).startswith(b"\r\x1b[Ka")


MESSAGE = b"taskgraph: a message\n"
BARS = b"\r 5%|#   |", b"\b\b\b\r3/9 ===", b"\r\x1b[2Ktraining"


@given(st.lists(st.lists(st.sampled_from([MESSAGE, *BARS, b"\n", b"text\r\n"])).map(b"".join)))
def test_in_a_pipe_each_message_gets_its_own_line_however_the_writes_are_joined(pieces):
    relayed, is_in_bar = b"", False
    for piece in pieces:
        mended, is_in_bar = with_own_lines(piece, is_in_bar=is_in_bar)
        relayed += mended
    assert relayed == re.sub(rb"(?<=[^\n])(?=taskgraph: )", b"\n", b"".join(pieces))


def test_a_line_of_the_program_that_quotes_a_message_stays_whole():
    assert with_own_lines(b"[rank 0] " + MESSAGE, is_in_bar=False) == (b"[rank 0] " + MESSAGE, False)
