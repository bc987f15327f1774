"""The record of a run: its format, its bounds, and what follows from it."""

import itertools
import json
from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.record import bounds, words
from taskgraph.core.record.format import decode, encode
from taskgraph.core.record.model import Event, Point, Times, Variable
from taskgraph.core.record.stragglers import find_stragglers
from taskgraph.errors import UsageError
from tests.helpers.records import simulated_record

quickly = settings(max_examples=40, deadline=None)
SMALL = simulated_record(2, seconds=40, failures=1, kind="graph")


def test_a_record_that_was_read_is_written_as_it_was():
    content = encode(decode(encode(SMALL)))  # times are rounded, and whole ones become floats
    assert encode(decode(content)) == content
    assert decode(content).ranks[1].tasks == ((1, 2),)


def test_fields_of_a_later_release_are_skipped_and_missing_ones_have_their_defaults():
    fields = json.loads(encode(SMALL)) | {"weather": "fine"}
    del fields["channels"]
    assert decode(json.dumps(fields).encode()).channels == ()


def test_a_newer_format_is_refused_by_name():
    with pytest.raises(UsageError, match=r"run\.json is a record of format 2.*upgrade"):
        decode(b'{"format": 2}', "run.json")


@pytest.mark.parametrize(
    "content", [b"", b"[]", b"\xff", b'{"format": 1}', encode(SMALL)[:-9], b"[" * 100_000], ids=len
)
def test_another_file_is_no_record(content):
    with pytest.raises(UsageError, match=r"run\.json is not the record"):
        decode(content, "run.json")


JSON = st.recursive(st.none() | st.booleans() | st.integers() | st.floats() | st.text(), st.lists, max_leaves=4)


@quickly
@given(st.sampled_from(sorted(json.loads(encode(SMALL)))), JSON)
def test_any_value_in_a_field_is_read_or_refused(field, value):
    try:
        record = decode(json.dumps(json.loads(encode(SMALL)) | {field: value}).encode())
    except UsageError:
        return
    assert decode(encode(record)).name == record.name


def test_a_long_history_keeps_its_ends_and_covers_the_time_between():
    history = ()
    for second in range(3000):
        history = bounds.with_point(history, Point(second, 10 * second))
    assert (len(history), history[0].at) == (bounds.POINTS, 0)
    assert [point.at for point in history[-bounds.NEWEST_POINTS :]] == list(range(3000 - bounds.NEWEST_POINTS, 3000))
    assert max(after.at - before.at for before, after in itertools.pairwise(history)) <= 16


def test_many_boundaries_push_out_neither_a_long_one_nor_a_failure():
    rare = (Event(kind="failure", at=5, step=5), Event(kind="boundary", at=7.5, step=7, cost_s=7.7))
    events = rare
    for second in range(1000):
        events = bounds.with_event(events, Event(kind="boundary", at=second, step=second, cost_s=0.01))
    assert len(events) == bounds.EVENTS + 1
    assert set(rare) <= set(events)
    assert events[-1].at == 999


def test_variables_of_one_name_are_added_up():
    found = bounds.largest([Variable("u", 5), Variable("v", 7), Variable("u", 5)])
    assert found == (Variable("u", 10, 2), Variable("v", 7, 1))


def test_the_time_of_a_job_adds_up_to_how_long_it_ran():
    record = simulated_record(seconds=600, failures=2)
    assert (record.time.total_s, record.time.lost_s) == (pytest.approx(600), 12)
    assert record.time_of(record.ranks[0]).total_s == pytest.approx(600)


def test_speed_is_known_if_a_step_takes_minutes_and_forgets_what_was_before_a_failure():
    record = replace(SMALL, events=(), history=tuple(Point(at, at // 100) for at in range(0, 350, 10)))
    assert record.speed == pytest.approx(0.01)
    assert replace(record, events=(Event(kind="failure", at=250, step=2),)).speed is None


@quickly
@given(st.sampled_from([2, 4, 64]), st.integers(0, 1000), st.booleans())
def test_a_rank_that_is_30_percent_slower_is_named(ranks, seed, recent):
    record = simulated_record(ranks, slow=[seed % ranks], seconds=20, seed=seed)
    assert find_stragglers(record.ranks, recent=recent).ranks == (seed % ranks,)


@quickly
@given(st.sampled_from([2, 4, 256]), st.integers(0, 1000), st.sampled_from([1, 3, 20]), st.sampled_from([1.3, 2, 10]))
def test_among_equal_ranks_none_is_named_however_much_they_wait(ranks, seed, seconds, slower):
    record = simulated_record(ranks, slow=[ranks], slower=slower, seconds=seconds, seed=seed)
    assert find_stragglers(record.ranks) is None


def test_a_host_is_named_if_its_ranks_are_slow():
    found = find_stragglers(simulated_record(4096, slow=[7, *range(128, 192)], seconds=600).ranks)
    assert (found.hosts, found.alone) == (("node002",), (7,))
    assert str(found).startswith("host node002 and rank 7 keep the others waiting: the slowest computes 3")


def test_a_spare_that_has_relieved_a_slow_rank_is_not_blamed_for_the_time_before():
    *others, spare = simulated_record(3, seconds=60).ranks
    others = [replace(one, sampled=Times(40, 20, samples=1200)) for one in others]
    assert find_stragglers([*others, replace(spare, sampled=Times(29, 1, samples=600))]) is None
    assert find_stragglers([*others, replace(spare, sampled=Times(58, 2, samples=1200))]).ranks == (spare.rank,)


def test_neither_a_master_that_waits_nor_a_spare_makes_the_others_stragglers():
    ranks, idle = simulated_record(6, seconds=60).ranks, Times(1, 59, samples=1200)
    spares = [replace(one, tasks=(), sampled=idle) for one in ranks[3:]]
    assert find_stragglers([replace(ranks[0], sampled=idle), *ranks[1:3], *spares]) is None


@pytest.mark.parametrize(
    ("seconds", "text"),
    [(0, "0 s"), (0.0004, "0.4 ms"), (0.0364, "36 ms"), (7.7, "7.7 s"), (59.7, "1 min 00 s"), (7500, "2 h 05 min")],
)
def test_times_are_written_for_people(seconds, text):
    assert words.duration(seconds) == text


def test_a_terminal_gets_no_control_characters():
    assert words.printable("größe\x1b[2J\n") == "größe\\x1b[2J\\n"


def test_steps_of_minutes_keep_their_exact_speed_in_a_long_run():
    history = tuple(Point(at, at // 300) for at in range(0, 300 * bounds.POINTS, 300))
    for now in range(history[-1].at + 1, history[-1].at + 801):
        history = bounds.with_point(history, Point(now, now // 300))
    position = JobPosition("epoch", now // 300, now // 300 + 2)
    record = replace(simulated_record(1), history=history, events=(), written_at=now, position=position)
    assert (1 / record.speed, record.left_s) == pytest.approx((300, 400))
