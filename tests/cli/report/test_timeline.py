"""The speed of a run over its time."""

from __future__ import annotations

from dataclasses import replace
from itertools import accumulate, pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.cli.report.timeline import TimelinePlot
from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.core.record.model import Event, Point, Record

EMPTY = Record(name="a", id="", kind="tg.run", began_at=0, written_at=0, position=JobPosition("step", 0), num_tasks=1)


def timeline(points, *events):
    return TimelinePlot(replace(EMPTY, history=tuple(Point(*point) for point in points), events=events))


@given(st.lists(st.tuples(st.integers(1, 100), st.integers(0, 50)), min_size=1))
def test_the_stretches_cover_the_run_and_add_up_to_its_steps(gains):
    times, steps = (list(accumulate(column, initial=0)) for column in zip(*gains, strict=True))
    stretches = timeline(zip(times, steps, strict=True)).stretches()
    assert (stretches[0].start_s, stretches[-1].stop_s) == (0, times[-1])
    assert all(one.stop_s == other.start_s for one, other in pairwise(stretches))
    assert sum(one.speed * (one.stop_s - one.start_s) for one in stretches) == pytest.approx(steps[-1])


def test_steps_that_take_longer_than_the_time_between_two_points_have_an_even_speed():
    assert {one.speed for one in timeline((second, second // 4) for second in range(41)).stretches()} == {0.25}


def test_the_speed_is_zero_where_steps_are_undone():
    assert [one.speed for one in timeline([(0, 0), (1, 10), (2, 5), (3, 15)]).stretches()] == [10, 0, 10]


def test_the_days_before_a_resume_are_left_out():
    resume = Event(kind="resume", at=500_003, step=100, cost_s=3)
    line = timeline([(0, 0), (10, 100), (500_003, 100), (500_013, 200)], resume)
    assert line.stretches() == [(0, 10, 10), (10, 13, 0), (13, 23, 10)]
    assert line.span(resume) == (10, 13)
