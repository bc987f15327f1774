"""Two runs of a step differ by lost state, by rounding, or in what may be times."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from taskgraph.resume.clocks import is_name_of_time
from taskgraph.resume.divergence import Agreement, Habits, compare
from taskgraph.state.excerpts import MOST_ELEMENTS, excerpts_of

SCALES = st.sampled_from([1e-30, 1e-6, 1.0, 1e20])
SIZES = st.integers(20, 5000)
TYPES = st.sampled_from([np.float32, np.float64, np.complex128])


def judged(before, first, second, *, reads_clocks=False, makes_empty_arrays=False, of_libraries=()):
    states = (excerpts_of(one, of_libraries=of_libraries) for one in (before, first, second))
    return compare(*states, Habits(reads_clocks, makes_empty_arrays))


def noise(size, seed):
    return np.random.default_rng(seed).normal(size=size)


def after_steps(scale, size, dtype, *changes):
    return [{"w": (scale * (noise(size, 0) + change)).astype(dtype)} for change in (0, *changes)]


@given(SCALES, SIZES, TYPES, st.booleans())
def test_a_small_step_without_its_momentum_differs_at_any_scale(scale, size, dtype, reads_clocks):
    step = 1e-3 * noise(size, 1)
    outcome = judged(*after_steps(scale, size, dtype, step, 0.1 * step), reads_clocks=reads_clocks)
    assert outcome[:2] == (Agreement.DIFFERENT, ("w",))


@given(SCALES, SIZES, TYPES, st.sampled_from([1e-9, 1e-3, 1.0]))
def test_an_error_that_is_tiny_beside_the_step_or_the_value_is_rounding(scale, size, dtype, length):
    step = length * noise(size, 1)
    outcome = judged(*after_steps(scale, size, dtype, step, step * (1 + 1e-4 * noise(size, 2))))
    assert outcome.agreement in (Agreement.SAME, Agreement.ROUNDED)
    assert outcome.rounding < 1e-3


def test_equal_values_are_the_same_with_nan_and_infinity_and_a_new_nan_differs():
    values = {"u": np.array([np.nan, np.inf, 1.0]), "n": 10**400, "text": "a", "rows": np.zeros(2, "f4,i2")}
    assert judged({}, values, values).agreement is Agreement.SAME
    assert judged({}, values, values | {"u": np.array([np.nan, np.inf, np.nan])}).paths == ("u",)


def test_a_state_without_numbers_cannot_be_compared():
    assert judged({}, {"x": object()}, {"x": object()}).agreement is Agreement.UNKNOWN


@pytest.mark.parametrize(("one", "other"), [(0.5, 0.7), (3, 4), ([1.0, 0.5], [1.0, 0.7]), (np.eye(2), np.eye(2) / 2)])
def test_a_few_numbers_differ_unless_the_program_reads_a_clock(one, other):
    assert judged({}, {"x": one}, {"x": other})[:2] == (Agreement.DIFFERENT, ("x",))
    assert judged({}, {"x": one}, {"x": other}, reads_clocks=True)[:2] == (Agreement.UNSURE, ("x",))


def test_a_new_array_may_be_unused_memory_if_the_program_makes_empty_ones():
    first, second = {"u": noise(50, 1)}, {"u": noise(50, 2)}
    assert judged({}, first, second).agreement is Agreement.DIFFERENT
    assert judged({}, first, second, makes_empty_arrays=True).agreement is Agreement.UNSURE
    assert judged({"u": np.zeros(50)}, first, second, makes_empty_arrays=True).agreement is Agreement.DIFFERENT


def test_a_timer_is_named_unless_it_belongs_to_a_library():
    runs = {}, {"stats": {"n": 1, "solve_time": 0.5}}, {"stats": {"n": 1, "solve_time": 0.7}}
    assert judged(*runs)[:2] == (Agreement.UNSURE, ("stats['solve_time']",))
    assert judged(*runs, of_libraries=["stats"]).agreement is Agreement.SAME


def test_beside_rounding_a_residual_and_a_count_may_differ_and_an_array_with_a_meaning_may_not():
    before = {"u": np.zeros(99), "v": np.zeros(99)}
    first, second = (
        {"u": 1 + 1e-15 * noise(99, seed), "residual": 1e-15 * noise(99, seed), "iterations": seed} for seed in (1, 2)
    )
    assert judged(before, first, second).agreement is Agreement.ROUNDED
    assert judged(before, first | {"v": noise(99, 3)}, second | {"v": noise(99, 4)}).paths == ("v",)


@given(st.lists(st.integers(0, 70), min_size=1, max_size=3))
def test_an_excerpt_is_short_for_an_array_of_any_shape(shape):
    assert excerpts_of({"u": np.ones(shape).T})["u"].values.size < 2 * MOST_ELEMENTS


@pytest.mark.parametrize("name", ["Wtime", "perf_counter", "self.startTime", "log['train_runtime']", "elapsed_s"])
def test_the_name_of_a_time_is_known_by_its_words(name):
    assert is_name_of_time(name)
    assert not any(map(is_name_of_time, ["timestep", "sleep", "particles", "theta", "items"]))
