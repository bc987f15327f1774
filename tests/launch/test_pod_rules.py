"""What pod 0 decides from the reports of the pods."""

from __future__ import annotations

import math
from dataclasses import replace

import pytest

from taskgraph.core.protocol.relaunch import FRUITLESS, EndedAttempt, GiveUp, Relaunch, after
from taskgraph.launch.pods import (
    LOST_S,
    QUIET_S,
    Departures,
    Held,
    Pod,
    PodRun,
    PodStop,
    awaited,
    may_have_begun,
    remembered,
)

RUN = PodRun(supervisor_id="a" * 13, members=((0, "a0"), (1, "a1"), (2, "a2")), job=0, tasks=3)
GRACE_S = 60


def pod(index, *tasks, at=(0, 7), **fields):
    held = tuple(Held(task, task + 1, *at) for task in tasks)
    return Pod(**{"uid": "u", "index": index, "address": f"a{index}", "held": held} | fields)


def test_a_report_is_read_as_it_was_written():
    report = pod(1, 0, 2, run=RUN, dismissed=("a2",), is_leaving=True)
    assert Pod.decode(report.encode()) == report


@pytest.mark.parametrize("text", ["", "1", "[]", "{}", '{"run": 1}'])
def test_other_text_is_no_report(text):
    with pytest.raises(ValueError, match=r"."):
        Pod.decode(text)


def test_the_latest_knowledge_of_the_run_counts():
    later, over = replace(RUN, attempt=2), replace(RUN, attempt=2, status=1)
    assert remembered([pod(0)]) is None
    assert remembered([pod(0), pod(1, run=later), pod(2, run=RUN)]) == later
    assert remembered([pod(1, run=later), pod(2, run=over)]) == over


def test_a_run_may_have_begun_unless_one_of_the_first_pods_is_still_there():
    assert not may_have_begun([pod(0, predecessors=1), pod(1)], 2)
    assert may_have_begun([pod(0, predecessors=1), pod(1, predecessors=2), pod(2)], 2)


def test_the_first_attempt_waits_for_all_pods():
    assert awaited([pod(0), pod(2)], None, 4, 1e9, 0) == [1, 3]


def test_a_later_one_waits_as_long_as_the_user_wants_if_the_others_have_the_state():
    pods = [pod(0, 0, 2), pod(2, 1, 2)]
    assert awaited(pods, RUN, 3, 0, 0) == []
    assert awaited(pods, RUN, 3, 9, 10) == [1]
    assert awaited(pods, RUN, 3, 1e9, math.inf) == [1]


def test_it_waits_much_longer_for_a_pod_that_may_have_the_only_copy():
    pods = [pod(0, address="new"), pod(2, 1, 2), pod(3, 0)]  # pod 3 has something of an older attempt
    assert awaited(pods, RUN, 3, LOST_S - 1, 0) == [1]
    assert awaited(pods, RUN, 3, LOST_S, 0) == []
    assert awaited([*pods, pod(1, address="replaced")], RUN, 3, 0, 0) == []


def test_a_pod_leaves_when_no_others_follow_and_its_state_is_elsewhere():
    departures, pods = Departures(GRACE_S), [pod(0, 0, 1), pod(1, 1, 2, is_leaving=True), pod(2, 2, 0)]
    assert departures.judge(pods, 0) is None
    assert departures.judge(pods, QUIET_S) == pods[1]


def test_it_waits_for_copies_of_what_it_had_when_its_turn_came():
    departures = Departures(GRACE_S)
    for now in (0, QUIET_S):
        assert departures.judge([pod(0, 0, at=(0, 6)), pod(1, 0, is_leaving=True)], now) is None
    assert departures.judge([pod(0, 0), pod(1, 0, at=(0, 8), is_leaving=True)], 5).index == 1


def test_several_leave_one_by_one_and_pod_0_last():
    departures = Departures(GRACE_S)
    first, second, third = pod(0, 0, 2, is_leaving=True), pod(1, 1, 0, is_leaving=True), pod(2, 2, 1)
    departures.judge([first, second, third], 0)
    assert departures.judge([first, second, third], QUIET_S) == second
    assert departures.judge([first, third], 5) is None
    assert departures.judge([first, pod(2, 0, 1, 2, at=(1, 7))], 6) == first


def test_pods_that_are_told_one_after_the_other_stop_the_job_if_all_are():
    departures = Departures(GRACE_S)
    verdicts = [
        departures.judge([pod(index, is_leaving=index <= told) for index in range(4)], told * QUIET_S * 0.9)
        for told in range(4)
    ]
    assert verdicts == [None, None, None, PodStop.ALL_LEAVE]


def test_the_job_stops_in_time_for_a_checkpoint_if_a_state_has_no_copy():
    departures, pods = Departures(GRACE_S), [pod(0, 0), pod(1, 1, is_leaving=True)]
    assert [departures.judge(pods, now) for now in (0, 29, 31)] == [None, None, PodStop.STATE_LEAVES]


def test_before_its_job_has_begun_a_program_waits_for_all_its_pods():
    assert awaited([pod(0), pod(2)], replace(RUN, job=None), 3, 60, 0) == [1]


def test_attempts_from_which_a_pod_was_taken_are_no_reason_to_give_up():
    lost = EndedAttempt(status=1, reached=False, lost_host=True)
    assert isinstance(after([lost] * 2 * FRUITLESS, 100), Relaunch)
    assert isinstance(after([*[lost] * FRUITLESS, EndedAttempt(status=-9, reached=True)], 100), Relaunch)
    assert isinstance(after([replace(lost, lost_host=False)], 100), GiveUp)
