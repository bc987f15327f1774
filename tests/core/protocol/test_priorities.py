"""A rank runs first what another rank waits for."""

from __future__ import annotations

from hypothesis import given
from hypothesis import strategies as st

from taskgraph.core.protocol.priorities import Links, by_priority


def test_a_micro_batch_passes_all_stages_before_the_next_begins():
    stages = [[Links([10 * stage + k], [10 * (stage + 1) + k], stage == 2) for k in range(2)] for stage in range(3)]
    assert by_priority(stages) == [(0, 0), (1, 0), (2, 0), (0, 1), (1, 1), (2, 1)]


def test_the_edge_of_a_block_sends_first():
    assert by_priority([[Links([], [task], task == 3)] for task in range(4)])[0] == (3, 0)


keys = st.lists(st.integers(0, 9), max_size=3)


@given(st.lists(st.lists(st.builds(Links, keys, keys, st.booleans()), max_size=4), max_size=5))
def test_each_processor_has_one_place_even_in_a_wrong_graph(tasks):
    assert sorted(by_priority(tasks)) == [(at, index) for at, task in enumerate(tasks) for index in range(len(task))]
