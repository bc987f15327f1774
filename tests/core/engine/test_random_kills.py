"""Jobs of every shape survive random kills, on every path that a size selects: see `tests.kills`."""

import pytest

from taskgraph import thresholds
from tests.helpers.over_ucx import needs_own_network
from tests.kills import plans, series

SEEDS = [0, 4, 6, 14, 16, 17, 30, 42, 47, 81, 86, 97, 134, 293]
"""Few seeds that cover everything twice between them. ``make kills-test`` runs hundreds."""


def test_a_seed_can_lower_each_threshold():
    real = {name: value for name, value in vars(thresholds).items() if name.isupper() and name != "EAGER_BYTES"}
    assert plans.LOW_THRESHOLDS.keys() == real.keys()
    assert all(max(values) < real[name] for name, values in plans.LOW_THRESHOLDS.items())


@needs_own_network
def test_tiny_jobs_on_all_paths_survive_with_the_result_of_plain_numpy():
    outcomes = list(series.play_all(map(plans.draw, SEEDS), at_a_time=1))
    assert not [outcome.problem for outcome in outcomes if outcome.problem]
    assert not [name for name, count in series.coverage(outcomes).items() if not count]


@needs_own_network
@pytest.mark.soak
@pytest.mark.parametrize("seed", range(4))
def test_so_do_large_jobs(seed):
    assert not series.play(plans.draw(seed, is_large=True)).problem
