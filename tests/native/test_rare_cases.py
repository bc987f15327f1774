"""Cases of the compiled channels and collectives that no valid random program meets."""

import gc
from collections import OrderedDict, UserDict

import numpy as np
import pytest

import taskgraph as tg
from taskgraph._native.channels.channel import EpochRunner, InboundChannel, Processor
from taskgraph._native.collectives.tree_collective import TreeCollective
from taskgraph.core.tasks.codec import Codec
from taskgraph.ids import ChannelId
from tests.helpers.jobs import get_into, put, run

LONG = 1 << 17
FORTRAN = np.arange(12.0).reshape(3, 4, order="F")


def reduced(*values, op="sum", ranks=1):
    """Return what an all-reduce makes of one value for each task."""

    def compose(ctx, epoch):
        total = ctx.allreduce("total", op=op)
        ctx.compose(put(values[ctx.task_id]), outs=total)
        ctx.compose(get_into(got), ins=total)

    got = tg.scratch([])
    assert run(*[compose] * len(values), ranks=ranks) == 0
    return got[0]


def waiting_runner(got):
    """Return a runner without a transport, whose only processor needs a value in epoch 5."""
    runner = EpochRunner(Codec())
    end = InboundChannel(runner, ChannelId(0, 1, "x"), 7)
    runner.connect(0, [Processor(1, 0, get_into(got), (end,), ())], lambda task: None)
    runner.begin(5)
    return runner


def test_a_value_of_an_earlier_epoch_is_dropped_and_one_process_does_not_wait_for_another():
    runner = waiting_runner(got := [])
    runner.accept(7, 4, "late")
    with pytest.raises(tg.GraphError, match="no value can come from 0 -> 1 'x'"):
        runner.run()
    assert got == []


def test_a_mark_needs_room():
    with pytest.raises(ValueError, match="2 words are too few"):
        EpochRunner(Codec()).mark_in(memoryview(bytearray(16)).cast("q"))


def test_a_processor_and_a_collective_describe_themselves():
    def compose(ctx, epoch):
        total, news = ctx.allreduce("total", op=min), ctx.broadcast("news", root=1)
        seen.extend([repr(total), total.function, news.function])
        ctx.compose(put(1), outs=total)
        ctx.compose(get_into([]), ins=total)

    seen = tg.scratch([])
    assert run(compose, compose) == 0
    assert "allreduce 'total'" in seen[0] and seen[1:3] == [min, None]
    assert repr(Processor(3, 1, print, (), ())) == "<processor 1 of task 3>"


def test_a_collective_that_is_an_input_twice_gets_the_advice_to_name_outs():
    def compose(ctx, epoch):
        total = ctx.allreduce("total")
        ctx.compose(put(1), total)
        ctx.compose(get_into([]), total)

    with pytest.raises(tg.GraphError, match=r"write compose\(processor, outs=\.\.\.\)"):
        run(compose)


def test_a_lent_slice_of_a_fortran_array_is_read_only_like_any_other():
    def lend(ins, outs):
        outs[0].put(piece, copy=False)
        assert not piece.flags.writeable

    def compose(ctx, epoch):
        ctx.compose(lend, outs=ctx.outbound(0, "a"))
        ctx.compose(get_into(got), ins=ctx.inbound(0, "a"))

    piece, got = FORTRAN[1:], tg.scratch([])
    assert run(compose) == 0
    assert got[0].flags.f_contiguous and (got[0] == piece).all() and piece.flags.writeable


@pytest.mark.parametrize("mapping", [dict, UserDict])
def test_the_letters_of_an_exchange_keep_their_memory_order(mapping):
    def compose(ctx, epoch):
        mail = ctx.exchange("mail")
        ctx.compose(put(mapping({0: FORTRAN[1:]})), outs=mail)
        ctx.compose(get_into(got), ins=mail)

    got = tg.scratch([])
    assert run(compose) == 0
    assert got[0][0].flags.f_contiguous and (got[0][0] == FORTRAN[1:]).all()


class Table(dict):
    pass


@pytest.mark.parametrize("kind", [dict, OrderedDict, Table])
def test_dicts_with_different_keys_cannot_be_added(kind):
    with pytest.raises(tg.GraphError, match="cannot combine"):
        reduced(kind(a=1), kind(b=1))


def test_a_tuple_and_a_list_have_a_maximum_by_item():
    assert list(reduced([1, 5], (2, 3), op=max)) == [2, 5]


def test_an_error_of_the_users_operation_names_the_tasks():
    with pytest.raises(ZeroDivisionError) as raised:
        reduced(1, 0, op=lambda a, b: a / b)
    assert "was combining the values of task 0 and of task 1" in raised.value.__notes__[0]


def test_a_long_reduction_may_have_another_length_in_each_epoch_and_a_root_outside_its_group():
    def compose(ctx, epoch):
        total = ctx.reduce("total", root=3, among=range(3))
        if ctx.task_id < 3:
            ctx.compose(put(np.full(LONG + epoch, ctx.task_id + 1)), outs=total)
        else:
            ctx.compose(get_into(got), ins=total)

    got = tg.scratch([])
    assert run(*[compose] * 4, ranks=4, epochs=20) == 0
    assert [(len(total), set(total)) for total in got] == [(LONG + epoch, {6}) for epoch in range(20)]


def test_one_tag_names_another_collective_with_another_operation_or_group():
    def compose(ctx, epoch):
        collectives = [ctx.allreduce("x"), ctx.allreduce("x", "max"), ctx.allreduce("x", among=[ctx.task_id])]
        ctx.compose(put(2 + ctx.task_id), outs=collectives)
        ctx.compose(get_into(got if ctx.task_id else []), ins=collectives)
        with pytest.raises(tg.UsageError, match="is a list"):
            ctx.allreduce(("x", [epoch]))

    got = tg.scratch([])
    assert run(compose, compose, epochs=4) == 0
    assert got == [5, 3, 3] * 4


def test_collectives_with_a_new_tag_in_each_epoch_are_freed():
    def compose(ctx, epoch):
        ctx.compose(put(np.full(2, epoch)), outs=ctx.allreduce(epoch))
        ctx.compose(get_into(got if ctx.task_id else []), ins=ctx.allreduce(epoch))
        if epoch in (300, 599) and ctx.task_id:
            gc.collect()
            alive.append(sum(type(one) is TreeCollective for one in gc.get_objects()))

    got, alive = tg.scratch([]), tg.scratch([])
    assert run(compose, compose, ranks=2, epochs=600) == 0
    assert [total[0] for total in got] == list(range(0, 1200, 2)) and alive[1] < 600
