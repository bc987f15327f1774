"""Curves have a bounded size, and each of their points is the mean of what was logged in its epoch."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from taskgraph._native.tasks.logged import Series
from taskgraph.cli.report.document import render
from taskgraph.core.record.bounds import CURVE_POINTS
from taskgraph.core.record.curves import averaged, continued, curve_of, newest_as_text
from taskgraph.core.record.format import decode, encode
from tests.helpers.records import simulated_record


def curve(epochs, *values):
    series = Series()
    for value in values:
        for epoch in epochs:
            series.add(epoch, epoch + value)
    return curve_of("loss", [*series.sums.values(), series.newest])


@settings(max_examples=30, deadline=None)
@given(st.integers(0, 1000), st.integers(1, 2000), st.integers(1, 1000))
def test_ranks_keep_the_same_few_epochs_with_the_first_and_the_last(first, count, every):
    epochs = range(first, first + count * every, every)
    (mean,) = averaged([curve(epochs, 0, 1), curve(epochs, 5)])
    assert min(count, CURVE_POINTS // 2) <= len(mean.points) <= CURVE_POINTS + 1
    assert (mean.points[0].epoch, mean.newest.epoch) == (epochs[0], epochs[-1])
    assert all(point.value == point.epoch + 2 for point in mean.points)


def test_a_record_keeps_what_lost_ranks_have_logged_and_drops_what_was_undone():
    (found,) = continued([curve(range(9), 0, 2)], [curve(range(3, 6), 0)])
    assert [point.value for point in found.points] == [1, 2, 3, 4, 5, 5]


def test_the_value_of_the_furthest_rank_is_shown():
    assert newest_as_text([curve([7], 0.5), curve([6], 0)]) == "loss 7.5"


@pytest.mark.slow
@pytest.mark.parametrize("value", ["nan", "-inf", "1e+308", "1e-300"])
def test_a_run_that_diverges_has_a_record_and_a_report(value):
    record = replace(simulated_record(1), curves=(curve([0], float(value)),))
    assert f"{value} in step 0" in render(decode(encode(record)))
