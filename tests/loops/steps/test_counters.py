"""A position in nested loops has the names and the values of their variables."""

import sys

import pytest

from taskgraph._native.messaging.steps import Count
from taskgraph.loops.steps.counters import counter_of, in_nested_loops
from taskgraph.state.cpython.flow import targets_of_loop


def variables_of(target, item):
    found = []

    def items():
        frame = sys._getframe(1)
        found.append(targets_of_loop(frame.f_code, frame.f_lasti))
        yield item

    exec(f"def loop(state):\n    for {target} in items():\n        other = state\nloop({{}})", {"items": items})
    return found[0]


@pytest.mark.parametrize(
    ("target", "item", "source", "said"),
    [
        ("batch", 0, [], "epoch 2, batch 4"),
        ("t", 0, range(100, 200, 10), "epoch 2, t 140"),
        ("i, batch", (0, 0), enumerate([]), "epoch 2, batch 4"),
        ("i, (x, y)", (0, (0, 0)), enumerate([]), "epoch 2, step 4"),
        ("x, y", (0, 0), [], "epoch 2, step 4"),
        ("_", 0, [], "epoch 2, step 4"),
        ("state['at']", 0, [], "epoch 2, step 4"),
        ("epoch", 0, [], "epoch 2, inner epoch 4"),
    ],
)
def test_an_inner_loop_is_named_after_its_variable(target, item, source, said):
    outer = counter_of(Count(1, 10), ["epoch"], range(1, 11))
    assert in_nested_loops([outer, counter_of(Count(4, 10), variables_of(target, item), source)]) == said


def test_an_inner_loop_that_is_over_has_no_number_but_its_last_step_has():
    counters = [counter_of(Count(0, 3), ["epoch"], range(3)), counter_of(Count(5, 5), ["batch"], [])]
    assert in_nested_loops(counters) == "epoch 0, after the last batch"
    assert in_nested_loops(counters, steps_ago=1) == "epoch 0, batch 4"
