"""What the built-in operations do with tuples, booleans, labels, and the arrays of other libraries."""

from __future__ import annotations

from collections import Counter, defaultdict
from decimal import Decimal
from functools import partial
from itertools import product

import numpy as np
import pandas as pd
import pytest
import scipy.sparse

import taskgraph as tg
from tests.helpers.jobs import get_into, on_any_ranks, put, run


def reduced(values, op="sum", ranks=1):
    got = tg.scratch([])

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


UFUNCS = {"sum": np.add, "max": np.maximum, "min": np.minimum}


def reduced_pairs(pairs, op, ranks=1):
    """Return the result of one collective for each pair of values, in an epoch after the first."""
    got = tg.scratch([])

    def task(side):
        def compose(ctx, epoch):
            for tag, pair in enumerate(pairs):
                ctx.compose(put(pair[side]), outs=ctx.allreduce(tag, op))
                ctx.compose(get_into(got if side else []), ins=ctx.allreduce(tag, op))

        return compose

    assert run(task(0), task(1), ranks=ranks, epochs=2) == 0
    return got[len(pairs) :]


@pytest.mark.parametrize("op", UFUNCS)
@pytest.mark.parametrize("dtype", ["f8", "f4", "c16", "i8", "i4", "u4", "f2", ">f8"])
def test_short_arrays_are_combined_to_the_bits_of_numpy(op, dtype):
    if np.issubdtype(dtype, np.integer):
        extremes = [0, 1, np.iinfo(dtype).min, np.iinfo(dtype).max]
    else:
        extremes = [0.0, -0.0, 0.1, -np.inf, np.inf, np.nan, np.finfo(dtype).max, np.finfo(dtype).smallest_subnormal]
    pairs = [(np.array([7, left], dtype), np.array([2, right], dtype)) for left, right in product(extremes, repeat=2)]
    drawn = np.random.default_rng(0).uniform(0, 1000, (2, 2, 5, 3))
    drawn = (drawn[0] + 1j * drawn[1] if dtype == "c16" else drawn[0]).astype(dtype)
    pairs += [tuple(drawn), (drawn[0], np.asfortranarray(drawn[1])), (drawn[0, :0], drawn[1, :0])]
    with np.errstate(all="ignore"):
        expected = [UFUNCS[op](left, right).astype(dtype).tobytes() for left, right in pairs]
        assert [result.tobytes() for result in reduced_pairs(pairs, op)] == expected


@pytest.mark.parametrize("op", ["max", "min"])
def test_the_extremum_of_numbers_is_that_of_python_or_of_numpy_and_a_nan_wins(op):
    floats = list(product([0.0, -0.0, 0.5, -np.inf, np.nan], repeat=2))
    scalars = [(np.float64(left), np.float64(right)) for left, right in floats]
    plain = [*floats, (3, 2**70), (-4, -5), (1, 1.0)]
    expected = [np.nan if np.nan in pair else {"max": max, "min": min}[op](pair) for pair in plain]
    expected += [UFUNCS[op](*pair) for pair in scalars]
    assert list(map(repr, reduced_pairs(plain + scalars, op))) == list(map(repr, expected))


@pytest.mark.parametrize(("left", "right", "text"), [(1e308, 1e308, "overflow"), (np.inf, -np.inf, "invalid value")])
def test_a_short_sum_that_is_not_finite_warns_or_raises_as_numpy_does(left, right, text):
    pairs = [(np.array([1.0, left]), np.array([1.0, right]))]
    with pytest.warns(RuntimeWarning, match=f"{text} encountered in add"):
        assert reduced_pairs(pairs, "sum")[0][0] == 2
    with np.errstate(all="raise"), pytest.raises(FloatingPointError, match=text):
        reduced_pairs(pairs, "sum")


@on_any_ranks
def test_a_short_result_that_a_task_keeps_is_not_reused(ranks):
    kept = tg.scratch([])

    def compose(ctx, epoch):
        def keep(ins, outs):
            if (epoch + ctx.task_id) % 3 == 0:
                kept.append((epoch, ins[0].get(copy=epoch % 2)[::-1]))
            else:
                ins[0].get()[:] = -1

        ctx.compose(put(np.full(2, float(epoch))), outs=ctx.allreduce("x"))
        ctx.compose(keep, ins=ctx.allreduce("x"))

    assert run(*[compose] * 5, ranks=ranks, epochs=12) == 0
    assert len(kept) == 20 and all(view.tolist() == [5 * epoch] * 2 for epoch, view in kept)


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
    means = tg.scratch([])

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
