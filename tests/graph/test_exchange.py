"""Exchanges and scatters bring each value to its one receiver, wherever the tasks run."""

from __future__ import annotations

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import taskgraph as tg
from tests.graph.test_long_values import collected, exactly, sent  # noqa: F401 - a fixture
from tests.helpers.jobs import get_into, on_any_ranks, put, run

TASKS = 12
places = st.lists(st.integers(0, 2), min_size=TASKS, max_size=TASKS)
places |= st.sampled_from([9, 12]).flatmap(lambda ranks: st.permutations([task % ranks for task in range(TASKS)]))
items = st.sampled_from([None, 1.5, "text", [1, [2]], np.arange(3), np.arange(5000.0), {"w": np.ones((40, 40)).T}])
letters = st.lists(st.dictionaries(st.integers(0, TASKS - 1), items, max_size=4), min_size=TASKS, max_size=TASKS)


@pytest.mark.slow
@settings(max_examples=10)
@given(places, st.lists(letters, min_size=2, max_size=2), st.booleans())
def test_each_task_gets_the_values_for_it_sorted_by_sender(place, epochs, copy):
    for got, values in zip(collected("exchange", epochs, place=place, copy=copy), epochs, strict=True):
        for task in range(TASKS):
            right = {sender: value[task] for sender, value in enumerate(values) if task in value}
            assert exactly(got[task]) == exactly(right)


@settings(max_examples=15)
@given(places, st.integers(0, TASKS - 1), st.sets(st.integers(0, TASKS - 1), min_size=1), st.data())
def test_a_scatter_gives_each_task_of_its_group_one_item(place, root, group, data):
    lists = data.draw(st.lists(items, min_size=len(group), max_size=len(group))), np.eye(len(group), 300)
    got = collected("scatter", [[value] * TASKS for value in lists], place=place, root=root, among=group)
    for of_epoch, value in zip(got, lists, strict=True):
        assert exactly(dict(sorted(of_epoch.items()))) == exactly(dict(zip(sorted(group), value, strict=True)))


@pytest.mark.parametrize("place", [None, [0, 1, 2]])
def test_a_receiver_owns_its_values(place):
    array = np.ones(5000)
    got = collected("exchange", [[{np.int64(1): array, 2: array}, {2: array}, {2: array}]], place=place)[0]
    arrays = [array, *got[1].values(), *got[2].values()]
    assert all(one.flags.writeable for one in arrays)
    assert len({one.ctypes.data for one in arrays}) == 5


def test_a_long_value_travels_once_however_many_rounds_the_letters_take(sent):  # noqa: F811
    values = [{(task + 5) % TASKS: np.ones(10_000)} for task in range(TASKS)]
    collected("exchange", [values], place=list(range(TASKS)))
    assert sent.total() < 1.02 * TASKS * 80_000


@pytest.mark.parametrize(
    ("kind", "value", "message"),
    [
        ("exchange", [1, 2], r"task 0 put a list into exchange 'x' .*: put a dict \{receiver: value\}"),
        ("exchange", {2: 0}, "put a value for 2 into .* a task of its group"),
        ("exchange", {"1": 0}, "put a value for '1' into"),
        ("scatter", [1, 2, 3], "put 3 items into scatter 'x' .* each of its 2 tasks"),
        ("scatter", {0: 1, 1: 2}, "put a dict into"),
        ("reduce_scatter", np.ones(6), r"put 6 rows into .* np.array_split\(array, 2\)"),
    ],
)
def test_a_wrong_value_is_named(kind, value, message):
    with pytest.raises(tg.GraphError, match=message):
        collected(kind, [[value] * 3], among=[0, 1])


@pytest.mark.parametrize("ranks", [1, 3])
def test_a_task_that_puts_nothing_into_an_exchange_is_named(ranks):
    def compose(ctx, epoch):
        if ctx.task_id != 1:
            ctx.compose(put({}), outs=ctx.exchange("x"))
        ctx.compose(lambda ins, outs: None, ins=ctx.exchange("x"))

    with pytest.raises(tg.GraphError, match="exchange 'x' .* task 1 composed no processor that puts a value"):
        run(compose, compose, compose, ranks=ranks)


@on_any_ranks
@pytest.mark.parametrize("kind", ["scatter", "exchange"])
def test_an_array_that_is_put_without_a_copy_is_locked_wherever_its_receivers_run(kind, ranks):
    def deal(ins, outs):
        table = np.zeros((1, 50_000))
        outs[0].put(table if kind == "scatter" else {0: table}, copy=False)
        table += 1

    def compose(ctx, epoch):
        ctx.compose(deal, outs=getattr(ctx, kind)("x"))
        ctx.compose(get_into([]), ins=getattr(ctx, kind)("x"))

    with pytest.raises(ValueError, match="read-only"):
        run(compose, ranks=ranks)
