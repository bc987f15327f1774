"""Which samples and which parts of the parameters each task gets."""

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.training.batches import LONGEST_TABLE, BatchPlan, permuted
from taskgraph.training.layout import ParameterLayout


@given(st.integers(1, 50), st.integers(1, 5), st.integers(0, 19))
def test_a_pass_has_each_sample_once_and_a_batch_does_not_depend_on_the_tasks(samples, tasks, more):
    plan, whole = (BatchPlan(samples, tasks + more, count, 1) for count in (tasks, 1))
    steps = range(plan.steps_per_pass)
    batches = [[at for task in range(tasks) for at in plan.micro_batch(step, task)[0]] for step in steps]
    assert batches == [whole.micro_batch(step, 0)[0].tolist() for step in steps]
    assert sorted(at for batch in batches for at in batch) == list(range(samples))


@given(st.integers(2, 30), st.integers(1, 5), st.integers(0, 19))
def test_a_short_batch_is_divided_differently_only_to_avoid_a_single_sample(samples, tasks, more):
    plans = (BatchPlan(samples, 2 * tasks + more, tasks, version=version) for version in (1, 2))
    first, second = ([len(plan.micro_batch(0, task)[0]) for task in range(tasks)] for plan in plans)
    assert 1 not in second
    assert 1 in first or first == second


@given(st.integers(1, 3000), st.integers(0, 2**128 - 1))
def test_the_computed_order_is_a_permutation(length, seed):
    assert sorted(permuted(np.arange(length), length, (seed, 0))) == list(range(length))


def test_a_batch_of_ten_billion_samples_is_spread_over_all_and_differs_between_passes():
    plan = BatchPlan(10**10, 10_000, 1, seed=0)
    first, second = (plan.micro_batch(step, 0)[0] for step in (0, plan.steps_per_pass))
    assert np.abs(np.bincount(first // 10**9) - 1000).max() < 120
    assert abs(np.corrcoef(first[1:], first[:-1])[0, 1]) < 0.04
    assert abs(np.corrcoef(first, second)[0, 1]) < 0.04


def test_a_job_of_version_1_keeps_its_order_of_long_data():
    indices, _ = BatchPlan(LONGEST_TABLE + 1, 4, 1, seed=3, version=1).micro_batch(0, 0)
    assert indices.tolist() == np.random.default_rng((3, 0)).permutation(LONGEST_TABLE + 1)[:4].tolist()


@given(st.lists(st.integers(0, 99), max_size=6), st.integers(1, 7), st.integers(1, 40))
def test_the_rows_cover_each_element_once(sizes, tasks, longest):
    layout = ParameterLayout(tuple(zip("abcdef", sizes, strict=False)), tasks=tasks, longest_chunk=longest)
    rows = [[(name, at) for name, start, stop in row for at in range(start, stop)] for row in layout.rows()]
    elements = [(name, at) for name, size in layout.sliced for at in range(size)]
    assert rows == [elements[task * layout.width :][: layout.width] for task in range(tasks)]
