"""What the built-in operations do with tuples, booleans, labels, and the arrays of other libraries."""

from __future__ import annotations

from collections import Counter, defaultdict
from decimal import Decimal
from functools import partial

import numpy as np
import pandas as pd
import pytest
import scipy.sparse

import taskgraph as tg
from tests.helpers.jobs import get_into, on_any_ranks, put, run


def reduced(values, op="sum", ranks=1):
    got = []

    def task(value):
        def compose(ctx, epoch):
            ctx.compose(put(value), outs=ctx.allreduce("x", op))
            ctx.compose(get_into(got), ins=ctx.allreduce("x", op))

        return compose

    assert run(*map(task, values), ranks=ranks, epochs=3) == 0
    return got[-1]


@pytest.mark.slow
@on_any_ranks
@pytest.mark.parametrize("length", [3, 200_000])
@pytest.mark.parametrize("present", [(0, 2, 4), (1,), (3, 4), ()])
def test_an_absent_value_contributes_nothing(ranks, length, present):
    values = [np.full(length, 2.0**task) if task in present else tg.ABSENT for task in range(5)]
    total = reduced(values, ranks=ranks)
    assert np.array_equal(total, sum(values[task] for task in present)) if present else total is tg.ABSENT


SPLITS = [(0.3, 5, 0.25), (0.9, 2, 0.5), (0.1, 7, 0.75), (0.9, 1, 0.0)]


@on_any_ranks
@pytest.mark.parametrize("op", [max, min])
def test_pythons_max_and_min_compare_tuples_as_a_whole_and_warn_once(ranks, op, caplog):
    assert reduced([{"best": split} for split in SPLITS], op, ranks) == {"best": op(SPLITS)}
    assert caplog.text.count("compares tuples as a whole") == 1


@pytest.mark.parametrize(
    ("values", "op", "right"),
    [
        (SPLITS, "max", (0.9, 7, 0.75)),
        ([(1, 5), (2, 3), (3, 9)], max, (3, 9)),
        ([(1, None), (2, "b", 0)], max, (2, "b", 0)),
        ([[1, 5], [2, 3]], max, [2, 5]),
        ([(1, np.array([5, 0])), (2, np.array([3, 1]))], max, (2, [5, 1])),
        ([(4, 0), (np.array([3, 5]), np.array([1, -1]))], max, ([4, 5], [1, 0])),
    ],
)
def test_no_warning_comes_where_the_items_give_the_same(values, op, right, caplog):
    np.testing.assert_equal(reduced(values, op, ranks=2), right)
    assert "tuples" not in caplog.text


@on_any_ranks
@pytest.mark.parametrize("flags", [[np.True_] * 4, [np.ones(3, bool)] * 4, [0, 0, True, np.True_]])
def test_a_sum_of_numpy_booleans_is_their_or_and_warns_once(ranks, flags, caplog):
    assert np.all(reduced(flags, ranks=ranks) == 1)
    assert caplog.text.count("adds NumPy booleans") == 1


def test_pythons_booleans_are_counted_and_any_is_asked_by_max(caplog):
    assert (reduced([True] * 4), reduced([np.True_, np.False_], "max")) == (4, True)
    assert "booleans" not in caplog.text


@pytest.mark.parametrize("op", ["sum", "max", "min"])
@pytest.mark.parametrize("kind", ["Series", "DataFrame", "DataArray", "Dataset"])
def test_labels_are_matched_in_any_order_and_must_be_the_same(op, kind):
    def labelled(**numbers):
        series = pd.Series(numbers).rename_axis("word")
        if kind in ("DataArray", "Dataset"):
            pytest.importorskip("xarray")
            return series.to_xarray() if kind == "DataArray" else series.to_frame("n").to_xarray()
        return series if kind == "Series" else series.to_frame("n")

    got = reduced([labelled(a=1, b=20), labelled(b=2, a=10), 5], op, ranks=2)
    got = got["n"] if kind in ("DataFrame", "Dataset") else got
    assert [int(got.loc[word]) for word in "ab"] == {"sum": [16, 27], "max": [10, 20], "min": [1, 2]}[op]
    with pytest.raises(tg.GraphError, match=r"allreduce 'x' .* label 'b' from task 0 .* the same labels"):
        reduced([labelled(a=1, b=2), labelled(a=1, c=2)], op)


def test_repeated_labels_must_be_in_the_same_order():
    first, second = pd.Series([1, 2, 3], list("aab")), pd.Series([1, 2, 3], list("aba"))
    assert reduced([first, first]).tolist() == [2, 4, 6]
    with pytest.raises(tg.GraphError, match="repeated"):
        reduced([first, second])


def arrays_are_combined(make, dense=np.asarray):
    values = [0.5, make([[1.0, -2.0]]), make([[-3.0, 4.0]]), 0.0]
    for op, right in {"max": [[1.0, 4.0]], "min": [[-3.0, -2.0]]}.items():
        got = reduced(values, op, ranks=2)
        assert (type(got), dense(got).tolist()) == (type(values[1]), right)
    assert dense(reduced(values[1:], ranks=2)).tolist() == [[-2.0, 2.0]]


def test_arrays_of_jax_are_combined_and_a_number_stands_in():
    arrays_are_combined(pytest.importorskip("jax.numpy").array)


@pytest.mark.slow
def test_tensors_are_combined_and_a_number_stands_in():
    arrays_are_combined(pytest.importorskip("torch").tensor)


@pytest.mark.filterwarnings("ignore::scipy.sparse.SparseEfficiencyWarning")
def test_sparse_matrices_are_combined_and_a_number_stands_in():
    arrays_are_combined(scipy.sparse.csr_array, lambda matrix: matrix.toarray())


@pytest.mark.parametrize("values", [[Counter("ab"), Counter("bc")], [Decimal("0.1"), 2], ["a", "b"], [1j, 2]])
def test_whatever_has_a_plus_is_summed(values):
    assert reduced(values) == values[0] + values[1]


@pytest.mark.parametrize(
    ("values", "op"),
    [
        ([[1, None], [1, None]], "sum"),
        ([{1}, {2}], "sum"),
        ([{1}, {2}], "max"),
        ([{1}, {2}], "min"),
        ([np.array(["a"]), np.ones(1)], "sum"),
        ([(1, None), (1, 2)], max),
    ],
)
def test_other_values_get_an_error_that_names_the_collective(values, op):
    with pytest.raises(tg.GraphError, match=r"allreduce 'x' .* cannot combine .* from task 0 with .* from task 1: put"):
        reduced(values, op)


@on_any_ranks
@pytest.mark.parametrize("kind", [Counter, partial(defaultdict, int)])
def test_dicts_with_a_default_are_summed_by_key_and_keep_negative_sums(kind, ranks):
    total = reduced([kind({"a": -1}), kind({"a": -2, "b": -1}), kind({"a": 5})], ranks=ranks)
    assert (type(total), dict(total)) == (type(kind()), {"a": 2, "b": -1})


@pytest.mark.parametrize("form", [scipy.sparse.csr_array, np.ma.array, lambda array: array.astype(object)])
def test_a_result_that_cannot_be_locked_is_not_shared(form):
    means = []

    def average(ins, outs):
        mean = ins[0].get(copy=False)["matrix"]
        mean /= 4
        means.append(mean.sum())

    class Part(tg.Task):
        def set_epoch(self, ctx, epoch):
            total = ctx.allreduce("total")
            ctx.compose(lambda ins, outs: outs[0].put({"matrix": form(np.eye(8))}), outs=total)
            ctx.compose(average, ins=total)

    job = tg.Job("mean", 4, epochs=1)
    job.set_task_builder(lambda task_id: Part())
    assert (job.start(), means) == (0, [8] * 4)
