"""The pure rules of the journal of output files."""

from __future__ import annotations

import os

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskgraph.config import Config
from taskgraph.errors import UsageError
from taskgraph.loops.outputs.compaction import merged
from taskgraph.loops.outputs.records import LOOP, Change, DamagedJournal, decode, encode
from taskgraph.loops.outputs.streams import earlier_names

PATHS = st.binary(min_size=1, max_size=12).map(os.fsdecode)
CHANGES = st.lists(st.builds(Change, st.just("renamed"), st.just(LOOP), st.just("1f"), PATHS, PATHS, st.integers(0)))
quickly = settings(max_examples=50, deadline=None)


@quickly
@given(CHANGES, CHANGES, st.integers(0, 20))
def test_a_line_that_a_death_has_torn_is_skipped(before, after, length):
    torn = encode([Change("new", LOOP, "2e", "a file")])[:length]
    assert decode(encode(before) + torn + encode(after)) == before + after


def test_a_changed_line_is_noticed():
    with pytest.raises(DamagedJournal):
        decode(encode([Change("new", LOOP, "1f", "a")]).replace(b" a ", b" b "))


def test_a_failed_call_is_withdrawn_and_that_of_another_process_is_not():
    ours, other = Change("new", LOOP, "1f", "lock"), Change("new", LOOP, "2e", "lock")
    assert decode(encode([ours, other, ours._replace(kind="failed", offset=1)])) == [other]


def appended(*sizes):
    pairs = ((("open", old), ("left", new)) for old, new in sizes)
    return [Change(kind, LOOP, "1f", "log", size=size, time=size) for pair in pairs for kind, size in pair]


def test_the_lines_of_many_steps_merge_into_two_unless_somebody_else_has_written_between_them():
    assert merged(appended(*((at, at + 1) for at in range(100)))) == appended((0, 100))
    assert [one.size for one in merged(appended((0, 1), (1, 2), (5, 6), (6, 7)))] == [0, 2, 5, 7]


@pytest.mark.parametrize(
    ("now", "then", "expected"),
    [
        (["/v1/a", "/v1/b", "/c"], ["/v0/b", "/v0/a", "/c"], {"/v1/a": "/v0/a", "/v1/b": "/v0/b"}),
        (["/log.1234"], ["/log.99"], {"/log.1234": "/log.99"}),
        (["/log.3", "/log.4"], ["/log.1", "/log.2"], {}),
        (["/errors"], ["/results"], {}),
    ],
)
def test_a_new_name_stands_for_an_old_one_only_without_doubt(now, then, expected):
    assert earlier_names(now, then) == expected


def test_outputs_is_a_switch_or_paths(tmp_path):
    def option(environ=None, **given):
        return Config.from_env(environ or {}, name="job", num_tasks=1, **given).outputs

    assert (option(), option(outputs=False), option({"TASKGRAPH_OUTPUTS": "off"})) == (True, False, False)
    assert option({"TASKGRAPH_OUTPUTS": "a:b c"}) == ("a", "b c")
    assert option(outputs=[tmp_path]) == option(outputs=tmp_path) == (str(tmp_path),)
    with pytest.raises(UsageError, match=r"outputs=\(3,\) is not False or a list of paths"):
        option(outputs=[3])
