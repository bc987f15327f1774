"""Whether a run may begin where checkpoints are kept: by what others show there, and never by a clock."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.single_run import (
    BEAT_S,
    LEAVE_S,
    MOST_SILENT_S,
    SILENT_S,
    Heartbeat,
    ProcessSigns,
    SingleRunCheck,
    process_signs,
)

LOW, HIGH = "1" * 16, "2" * 16
RANK, LAUNCHER = (10, 100), (9, 90)


def heartbeat(run=LOW, **more) -> Heartbeat:
    about = {"host": "h", "user": "u", "since": "noon", "machine": "m", "rank": RANK, "has_begun": True}
    return Heartbeat(run=run, **{**about, **more})


def looks(own: Heartbeat, other: Heartbeat, until: float, said=ProcessSigns.UNKNOWN, beats=False):
    """Look every tenth of a second until there is an answer; return it and when it came."""
    check = SingleRunCheck(own)
    for tenth in range(int(until * 10) + 1):
        now = tenth / 10
        other = replace(other, beat=int(now / BEAT_S)) if beats else other
        seen = check.check({other.run: (other, said)}, now)
        if seen.lives or not seen.waits:
            return seen, now
    return seen, now


def test_where_nobody_is_a_run_begins():
    seen = SingleRunCheck(heartbeat()).check({}, 0.0)
    assert (seen.lives, seen.waits, seen.gone) == (None, (), ())


def test_a_card_that_changes_is_in_the_way_as_soon_as_it_does():
    seen, at = looks(heartbeat(HIGH), heartbeat(), 100, beats=True)
    assert seen.lives is not None
    assert at <= BEAT_S


def test_one_that_does_not_change_is_left_by_a_dead_run():
    seen, at = looks(heartbeat(HIGH), heartbeat(), 100)
    assert seen.gone == (LOW,)
    assert SILENT_S < at < SILENT_S + 0.2


def test_a_run_that_was_silent_for_long_is_waited_for_longer_but_not_forever():
    assert looks(heartbeat(HIGH), heartbeat(pause_s=10.0), 100)[1] > 20
    assert looks(heartbeat(HIGH), heartbeat(pause_s=10_000.0), 100)[1] < MOST_SILENT_S + 0.2


@pytest.mark.parametrize(("said", "lives"), [(ProcessSigns.LIVES, True), (ProcessSigns.GONE, False)])
def test_what_the_processes_say_takes_no_time(said, lives):
    seen, at = looks(heartbeat(HIGH), heartbeat(), 100, said)
    assert (seen.lives is not None, at) == (lives, 0.0)


def test_a_run_that_is_ending_is_waited_for_though_its_card_changes():
    seen, at = looks(heartbeat(HIGH), heartbeat(), 100, ProcessSigns.ENDS, beats=True)
    assert seen.lives is not None
    assert at > LEAVE_S


@pytest.mark.parametrize(
    "before",
    [
        heartbeat(f"000{HIGH[3:]}"),  # another attempt of `taskgraph run`
        heartbeat(queued="77", restart=0),
    ],
)
def test_what_is_launched_or_queued_again_neither_waits_for_itself_nor_is_refused(before):
    again = heartbeat(HIGH, queued="77", restart=1)
    assert SingleRunCheck(again).check({before.run: (before, ProcessSigns.LIVES)}, 0.0).gone == (before.run,)


def test_two_runs_in_one_allocation_are_two():
    one, other = heartbeat(queued="77"), heartbeat(HIGH, queued="77")
    assert SingleRunCheck(other).check({one.run: (one, ProcessSigns.LIVES)}, 0.0).lives == one


@given(st.lists(st.booleans(), min_size=6, max_size=60))
def test_of_two_that_begin_at_the_same_time_one_does(turns):
    """Each writes its heartbeat, looks until it knows, and says that it has begun. Their steps come in any order."""
    written: dict[str, Heartbeat] = {}
    state = {LOW: "comes", HIGH: "comes"}
    checks = {run: SingleRunCheck(heartbeat(run, has_begun=False)) for run in state}

    def step(run: str, now: float) -> None:
        if state[run] == "comes":
            written[run], state[run] = heartbeat(run, has_begun=False), "looks"
        elif state[run] == "looks":
            others = {other: (one, ProcessSigns.LIVES) for other, one in written.items() if other != run}
            seen = checks[run].check(others, now)
            if seen.lives:
                state[run] = "refused"
                del written[run]
            elif not seen.waits:
                state[run] = "enters"
        elif state[run] == "enters":
            written[run], state[run] = heartbeat(run), "begun"

    for at, turn in enumerate([*turns, *[True, False] * 6]):
        step(LOW if turn else HIGH, at / 100)
    assert sorted(state.values()) == ["begun", "refused"]


@pytest.mark.parametrize(
    ("launcher", "is_relaunched", "alive", "said"),
    [
        (None, False, {RANK}, ProcessSigns.LIVES),
        (None, False, set(), ProcessSigns.GONE),
        (LAUNCHER, False, {RANK, LAUNCHER}, ProcessSigns.LIVES),
        (LAUNCHER, False, {RANK}, ProcessSigns.ENDS),
        (LAUNCHER, False, {LAUNCHER}, ProcessSigns.UNKNOWN),  # another rank may be the root now
        (LAUNCHER, True, {LAUNCHER}, ProcessSigns.LIVES),  # it is launched again
        (LAUNCHER, True, set(), ProcessSigns.GONE),
    ],
)
def test_processes_tell_whether_a_run_lives(launcher, is_relaunched, alive, said):
    assert process_signs(heartbeat(launcher=launcher, is_relaunched=is_relaunched), alive.__contains__) is said


def test_a_card_is_read_as_it_was_written_and_half_of_one_is_none():
    one = heartbeat(launcher=LAUNCHER, pause_s=1.5)
    assert Heartbeat.decode(one.encode()) == one
    assert Heartbeat.decode(one.encode()[:-9]) is None
    assert Heartbeat.decode(b"[]") is None
