"""How the cost of snapshots and `max_lost_s` space the boundaries."""

from __future__ import annotations

import math

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.pacing import LossLimit, Pace, SmallPace


def due_s(*costs_s, warm=None):
    pace = Pace(first=1, recent=3)
    for at, cost_s in enumerate(costs_s):
        pace.note(cost_s, is_warm=at == warm)
    return pace.due_s


def test_one_slow_boundary_does_not_put_off_the_next():
    assert due_s(1.0, 0.02, 0.02, 0.5) == 2.0


def test_a_state_that_has_grown_is_saved_less_often():
    assert due_s(1.0, 0.02, 0.5, 0.5, 0.5) == 50.0


def test_the_first_boundary_that_finds_its_memory_tells_more_than_all_before():
    assert due_s(0.01, 0.01, 0.5, warm=2) == 50.0


def follow(limit, step_s, cost_s, boundaries=20):
    """Return the time between the boundaries of a job with equal steps, and what the user is told."""
    periods, news = [], []
    for _ in range(boundaries):
        periods.append(max(1, math.ceil(limit.due_s / step_s)) * step_s + cost_s)
        news += filter(None, [limit.note(limit.due_s, periods[-1], cost_s)])
    return periods, news


@given(st.floats(0.001, 1.0), st.floats(0.001, 1.0), st.booleans())
def test_no_failure_costs_more_than_the_limit_and_the_price_is_told_once(step_s, cost_s, has_backups):
    periods, (news,) = follow(LossLimit(20, has_backups=has_backups), step_s, cost_s)
    assert max(periods) * (1 + has_backups) <= 20
    assert min(periods[5:]) * (1 + has_backups) > 12
    assert news.startswith("a failure costs at most 20 s of work")


def test_steps_that_are_longer_than_the_limit_are_named():
    _, (news,) = follow(LossLimit(5, has_backups=False), 7.8, 0.2)
    assert "max_lost_s=5 cannot be met: a failure may cost 8 s" in news
    assert "a snapshot takes 0.2 s, at most 2.5 % of the time" in news


def test_without_a_limit_no_boundary_is_due():
    assert LossLimit(None, has_backups=True).due_s == math.inf


@given(st.floats(0, 10))
def test_small_state_is_saved_every_few_milliseconds_whatever_that_costs(cost_s):
    pace = SmallPace(0.0, 0.0)
    pace.saving(0.0, cost_s)
    assert 0.001 <= pace.due_at < pace.overdue_at < 0.01
