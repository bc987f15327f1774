"""Neighboring tasks that are alike, as ranges."""

from __future__ import annotations

from itertools import pairwise

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.task_ranges import runs, spread, tasks_of, to_ranges


@given(st.lists(st.integers(0, 2)))
def test_runs_are_as_few_as_possible_and_spread_to_the_same_values(values):
    found = runs(values)
    assert spread((len(tasks), value) for tasks, value in found) == tuple(values)
    assert all(one[1] != other[1] and one[0].stop == other[0].start for one, other in pairwise(found))


@given(st.sets(st.integers(0, 30)))
def test_ranges_of_tasks_are_as_few_as_possible_and_have_the_same_tasks(tasks):
    ranges = to_ranges(sorted(tasks))
    assert tasks_of(ranges) == tuple(sorted(tasks))
    assert all(one.stop < other.start for one, other in pairwise(ranges))
