"""Collective channels give the same bits wherever the tasks run, and a wrong use is explained."""

from __future__ import annotations

import operator
from collections import namedtuple

import numpy as np
import pytest
import scipy.sparse

import taskgraph as tg
from taskgraph.core.protocol.reduction_tree import middle_of
from tests.helpers.jobs import job_of, on_any_ranks, put, run

TASKS, EPOCHS = 7, 3
Pair = namedtuple("Pair", "first second")


def along_tree(values, combine=operator.add):
    if len(values) == 1:
        return values[0]
    middle = middle_of(0, len(values))
    return combine(along_tree(values[:middle], combine), along_tree(values[middle:], combine))


def exchanged(make, value_of, *, ranks, puts_copy=True, gets_copy=True, tasks=TASKS):
    """Run one collective in each epoch. Return what each receiver has got in the last one."""
    got = tg.scratch({})

    def task(own):
        def take(ins, outs):
            got[own] = ins[0].get(copy=gets_copy)

        def compose(ctx, epoch):
            collective = make(ctx)
            if own in collective.id.sources:
                ctx.compose(put(value_of(own), copy=puts_copy), outs=collective)
            if own in collective.id.receivers:
                ctx.compose(take, ins=[collective])

        return compose

    assert run(*map(task, range(tasks)), ranks=ranks, epochs=EPOCHS) == 0
    return got


def noise(task, size=5000):
    return np.random.default_rng(task).normal(size=size) * 10.0**task


@pytest.mark.slow
@pytest.mark.parametrize("ranks", [1, 2, 3, 7, 9])
@pytest.mark.parametrize("copy", [True, False])
def test_a_sum_has_the_bits_of_one_tree_on_any_number_of_ranks(ranks, copy):
    values = [noise(task) for task in range(TASKS)]
    right = along_tree(values).tobytes()
    assert right != sum(values).tobytes(), "another order would show"
    got = exchanged(lambda ctx: ctx.allreduce("x"), values.__getitem__, ranks=ranks, puts_copy=copy, gets_copy=copy)
    assert {task: value.tobytes() for task, value in got.items()} == dict.fromkeys(range(TASKS), right)
    assert all(value.tobytes() == noise(task).tobytes() and value.flags.writeable for task, value in enumerate(values))


@pytest.mark.parametrize("orders", ["CFFF", "FCCC", "CCFF"])
def test_the_memory_order_of_a_sum_does_not_depend_on_where_the_tasks_run(orders):
    """The rounding of a product with the sum may depend on it."""
    values = [noise(task, 6).reshape(2, 3).copy(order) for task, order in enumerate(orders)]
    layouts = {
        value.strides
        for ranks in (1, 2, 4)
        for copy in (True, False)
        for value in exchanged(
            lambda ctx: ctx.allreduce("x"), values.__getitem__, ranks=ranks, puts_copy=copy, tasks=len(orders)
        ).values()
    }
    assert len(layouts) == 1


@pytest.mark.slow
@on_any_ranks
@pytest.mark.parametrize("root", [0, 3, 6])
@pytest.mark.parametrize("among", [None, [5, 1, 3, 4]])
def test_those_with_a_root_reach_their_receivers_and_no_others(ranks, root, among):
    group = sorted(among or range(TASKS))
    total = exchanged(lambda ctx: ctx.reduce("x", root=root, among=among), noise, ranks=ranks)
    assert list(total) == [root]
    assert total[root].tobytes() == along_tree([noise(task) for task in group]).tobytes()
    assert exchanged(lambda ctx: ctx.gather("x", root=root, among=among), str, ranks=ranks) == {
        root: list(map(str, group))
    }
    spread = exchanged(lambda ctx: ctx.broadcast("x", root=root, among=among), lambda task: {task}, ranks=ranks)
    assert spread == {task: {root} for task in group}


@pytest.mark.slow
@on_any_ranks
def test_groups_may_share_a_tag_and_tags_may_change(ranks):
    got = tg.scratch({})

    def task(own):
        def compose(ctx, epoch):
            peers = ctx.allgather(("row", epoch), among=np.arange(own % 2, 6, 2))
            ctx.compose(put(own + epoch), outs=peers)
            ctx.compose(lambda ins, outs: got.update({own: ins[0].get()}), ins=peers)

        return compose

    assert run(*map(task, range(6)), ranks=ranks, epochs=300) == 0
    assert got == {own: [299 + other for other in range(own % 2, 6, 2)] for own in range(6)}


@pytest.mark.slow
@on_any_ranks
@pytest.mark.parametrize(
    ("op", "ufunc"), [("sum", np.add), ("MAX", np.maximum), (min, np.minimum), (np.maximum, np.maximum)]
)
@pytest.mark.parametrize("copy", [True, False])
def test_lists_tuples_and_dicts_are_combined_leaf_by_leaf(ranks, op, ufunc, copy):
    def value_of(task):
        twice = noise(task, 6)
        return {"w": [twice, twice], "p": Pair(task, np.float32(task)), "f": np.asfortranarray(twice.reshape(2, 3))}

    right = along_tree([noise(task, 6) for task in range(TASKS)], ufunc)
    for got in exchanged(lambda ctx: ctx.allreduce("x", op), value_of, ranks=ranks, puts_copy=copy).values():
        assert [one.tobytes() for one in (*got["w"], got["f"].ravel())] == [right.tobytes()] * 3
        assert got["p"] == (ufunc.reduce(range(TASKS)),) * 2
        assert (type(got["p"]), *map(type, got["p"]), got["f"].flags.f_contiguous) == (Pair, int, np.float32, True)


@on_any_ranks
@pytest.mark.parametrize("op", ["sum", "max"])
def test_sparse_matrices_are_combined(ranks, op):
    def value_of(task):
        return scipy.sparse.csr_array(np.eye(4, k=task % 3) * task)

    got = exchanged(lambda ctx: ctx.reduce("x", op), value_of, ranks=ranks)[0]
    right = getattr(np, op)([value_of(task).toarray() for task in range(TASKS)], axis=0)
    assert (type(got), got.toarray().tolist()) == (scipy.sparse.csr_array, right.tolist())


@on_any_ranks
def test_a_function_of_the_user_gets_values_in_order_and_may_change_them(ranks):
    def extended(left, right):
        left += right
        right.clear()
        return left

    values = [[task] for task in range(TASKS)]
    got = exchanged(lambda ctx: ctx.allreduce("x", extended), values.__getitem__, ranks=ranks, puts_copy=False)
    assert got == {task: list(range(TASKS)) for task in range(TASKS)}
    assert values == [[task] for task in range(TASKS)]


@pytest.mark.slow
@on_any_ranks
@pytest.mark.parametrize("kind", ["broadcast", "allreduce"])
def test_each_task_owns_its_result_unless_it_asks_for_the_shared_one(ranks, kind):
    def make(ctx):
        return getattr(ctx, kind)("x")

    own = list(exchanged(make, noise, ranks=ranks).values())
    assert all(one.flags.writeable for one in own)
    assert not any(np.shares_memory(one, other) for at, one in enumerate(own) for other in own[:at])
    shared = list(exchanged(make, noise, ranks=ranks, gets_copy=False).values())
    assert not any(one.flags.writeable for one in shared)
    assert len({one.ctypes.data for one in shared}) == ranks


@on_any_ranks
def test_a_value_may_change_once_it_is_put(ranks):
    got, buffer = tg.scratch([]), tg.scratch([np.zeros(5000) for _ in range(4)])

    def task(own):
        def give(ins, outs):
            buffer[own][:] = own
            outs[0].put(buffer[own])
            buffer[own][:] = np.nan

        def compose(ctx, epoch):
            ctx.compose(give, outs=ctx.allreduce("x"))
            ctx.compose(lambda ins, outs: got.append(set(ins[0].get())), ins=ctx.allreduce("x"))

        return compose

    assert run(*map(task, range(4)), ranks=ranks) == 0
    assert got == [{6}] * 4


def test_tasks_share_a_group_that_is_given_as_a_list_and_notice_a_change_of_it():
    members, groups = tg.scratch([0, 2, 3]), tg.scratch([])

    def compose(ctx, epoch):
        if ctx.task_id == 0 and epoch == 1:
            members[1] = 1
        groups.append(ctx.allreduce("x", among=members if ctx.task_id else np.array(members)).id.group)
        ctx.compose(lambda ins, outs: None)

    assert run(*[compose] * 4, epochs=2) == 0
    assert groups == [(0, 2, 3)] * 4 + [(0, 1, 3)] * 4
    assert len(set(map(id, groups))) == 2


def summing(value=1, *, puts=True, gets=True, **how):
    def compose(ctx, epoch):
        total = ctx.allreduce("x", **how)
        if puts:
            ctx.compose(put(value), outs=total)
        if gets:
            ctx.compose(lambda ins, outs: None, ins=total)

    return compose


def waits_first(ctx, epoch):
    ctx.compose(lambda ins, outs: None, ins=ctx.allreduce("x"))
    ctx.compose(put(1), outs=ctx.allreduce("x"))


@pytest.mark.slow
@on_any_ranks
@pytest.mark.parametrize(
    ("third", "message"),
    [
        (None, r"allreduce 'x' \(sum, tasks 0 to 2\), but task 2 composed no processor that puts a value"),
        (summing(gets=False), "task 2 composed no processor that gets it"),
        (summing(op="max"), r"it has allreduce 'x' \(max, tasks 0 to 2\)"),
        (summing(among=[1, 2]), r"it has allreduce 'x' \(sum, tasks 1 to 2\)"),
        (waits_first, "in a cycle: .* by allreduce 'x'"),
        (summing([1]), "cannot combine a value of type int from tasks 0 to 1 with a list of 1 items from task 2"),
    ],
)
def test_a_wrong_graph_is_explained(ranks, third, message):
    with pytest.raises(tg.GraphError, match=message):
        run(summing(), summing(), third, ranks=ranks)


def test_arrays_of_other_shapes_are_not_broadcast():
    with pytest.raises(tg.GraphError, match=r"\(3, 1\) from task 0 with an array of shape \(3,\) from task 1"):
        run(summing(np.ones((3, 1))), summing(np.ones(3)))


@pytest.mark.parametrize(
    ("compose", "message"),
    [
        (summing(op="mean"), "op='mean' is not .* divide the sum"),
        (summing(among=[]), "among= is empty"),
        (summing(among=2), "among=2 is not a group"),
        (summing(among=[0, 0]), "has task 0 twice"),
        (summing(among=[0, 5]), "task 5 is out of range"),
        (summing(among=[1]), "task 0 composed .* among its outs, but only task 1 contributes a value"),
        (lambda ctx, epoch: ctx.compose(print, ctx.reduce("x", root=1)), "only task 1 gets the result"),
        (summing(among=[[0]]), r"\[0\] is not a task id"),
        (lambda ctx, epoch: ctx.broadcast(["x"]), "a channel's tag is"),
    ],
)
def test_a_wrong_argument_is_named(compose, message):
    with pytest.raises(tg.UsageError, match=message):
        job_of(compose, None).start()
