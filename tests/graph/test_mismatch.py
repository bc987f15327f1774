"""Graphs that do not fit together end the job and are named, on whatever ranks their tasks are."""

from __future__ import annotations

import re
import threading

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.core.engine.worker import composing
from tests.helpers.jobs import get_into, job_of, on_any_ranks, put, run


def nothing(ins, outs):
    pass


def hears(ctx, epoch):
    ctx.compose(get_into([]), ins=ctx.inbound(0, "a"))


def speaks(tag):
    return lambda ctx, epoch: ctx.compose(put(1), outs=ctx.outbound(1, tag))


@on_any_ranks
@pytest.mark.parametrize("epoch", [0, 3])
def test_graphs_that_do_not_match_end_the_job_and_name_both_sides(ranks, epoch):
    def changes(ctx, now):
        speaks("a" if now < epoch else "b")(ctx, now)

    with pytest.raises(
        tg.GraphError, match=r"task 1 composed the in channel 0 -> 1 'a', but.* it has only 'b'"
    ) as raised:
        run(changes, hears, None, None, ranks=ranks, epochs=9)
    assert raised.value.epoch == epoch


@on_any_ranks
@pytest.mark.parametrize("size", [1, 1_000_000])
def test_a_value_that_nobody_receives_ends_the_job(ranks, size):
    def sends(ctx, epoch):
        ctx.compose(put(np.zeros(size)), outs=ctx.outbound(3, "a"))

    with pytest.raises(tg.GraphError, match=r"task 0 composed the out channel 0 -> 3 'a', but task 3 .* it has none"):
        run(sends, None, None, None, ranks=ranks, epochs=9)


def waits(first, then):
    def compose(ctx, epoch):
        ctx.compose(nothing, ins=ctx.inbound(first, "x"))
        ctx.compose(put(1), outs=ctx.outbound(then, "x"))

    return compose


@on_any_ranks
@pytest.mark.parametrize(
    "tasks",
    [[waits(0, 0)], [waits(1, 1), waits(0, 0)], [waits(3, 1), waits(0, 2), waits(1, 3), waits(2, 0)]],
    ids=["within a task", "between two tasks", "around four tasks"],
)
def test_a_cycle_ends_the_job_and_is_named(ranks, tasks):
    with pytest.raises(tg.GraphError, match="the processors wait for each other in a cycle: processor"):
        run(*tasks, ranks=ranks)


@pytest.mark.slow
@on_any_ranks
def test_a_large_graph_that_does_not_match_is_named_too(ranks):
    """What is declared is longer than any message that travels in one piece."""

    def sends(ctx, epoch):
        for number in range(2000):
            ctx.compose(put(number), outs=ctx.outbound(0, f"a long name for a channel {number}"))

    def receives(ctx, epoch):
        for number in range(2000):
            tag = "another" if number == 1234 else f"a long name for a channel {number}"
            ctx.compose(nothing, ins=ctx.inbound(3, tag))

    with pytest.raises(tg.GraphError, match="composed the in channel 3 -> 0 'another'") as raised:
        run(receives, None, None, sends, ranks=ranks)
    assert len(str(raised.value)) < 1000


@on_any_ranks
def test_known_graphs_of_two_tasks_that_do_not_fit_together_end_the_job(ranks):
    def hears_in_turn(ctx, epoch):
        ctx.compose(get_into([]), ins=ctx.inbound(0, "ab"[epoch % 2 if epoch < 6 else 0]))

    with pytest.raises(tg.GraphError, match="task 1 composed the in channel 0 -> 1 'a'") as raised:
        run(lambda ctx, epoch: speaks("ab"[epoch % 2])(ctx, epoch), hears_in_turn, None, ranks=ranks, epochs=9)
    assert raised.value.epoch == 7


@pytest.mark.usefixtures("concurrent_ranks")
def test_a_valid_graph_is_not_sent_to_the_root_because_a_task_is_slow(monkeypatch):
    checked, asked = tg.scratch([]), tg.scratch(threading.Event())
    monkeypatch.setattr(composing, "check", lambda graph, epoch: checked.append(epoch))
    ask = composing.Composing._ask
    monkeypatch.setattr(composing.Composing, "_ask", lambda *arguments: (ask(*arguments), asked.set()))

    def is_slow(ctx, epoch):
        ctx.compose(lambda ins, outs: outs[0].put(asked.wait(60)), outs=ctx.outbound(0, "late"))

    got = tg.scratch([])
    assert run(lambda ctx, epoch: ctx.compose(get_into(got), ins=ctx.inbound(1, "late")), is_slow, ranks=2) == 0
    assert (got, checked) == ([True], [])


def test_a_graph_that_comes_back_is_not_checked_again(monkeypatch):
    checked = tg.scratch([])
    monkeypatch.setattr(composing, "check", lambda graph, epoch: checked.append(epoch))

    def alternates(ctx, epoch):
        ctx.compose(put(epoch), outs=ctx.outbound(0, f"tag {epoch % 3}"))
        ctx.compose(get_into([]), ins=ctx.inbound(0, f"tag {epoch % 3}"))

    assert job_of(alternates, epochs=20).start() == 0
    assert checked == [0, 1, 2]


@on_any_ranks
def test_the_builder_has_to_return_tasks(ranks):
    job = job_of(None, None)
    job.set_task_builder(lambda task_id: "a task")
    with pytest.raises(tg.UsageError, match=r"the task builder returned 'a task' for task [01]: it must return a"):
        tg.testing.run(job, ranks=ranks)


@pytest.mark.slow
@on_any_ranks
@pytest.mark.parametrize("epoch", [0, 3])
def test_a_wrong_graph_of_many_tasks_is_named_and_not_committed_though_some_of_them_have_run(ranks, epoch):
    ran, committed = tg.scratch([]), []

    class Node(tg.Task):
        def init(self, framework):
            self.id = framework.task_id

        def set_epoch(self, ctx, now):
            self.now = now
            tag = "b" if self.id == 250 and now == epoch else "a"
            ctx.compose(self.give, outs=ctx.outbound((self.id + 1) % 300, tag))
            ctx.compose(self.take, ins=ctx.inbound((self.id - 1) % 300, "a"))

        def give(self, ins, outs):
            ran.append((self.now, self.id))
            outs[0].put(self.id)

        def take(self, ins, outs):
            assert ins[0].get() == (self.id - 1) % 300

        def committed(self, now):
            committed.append(now)

    with pytest.raises(tg.GraphError, match=r"task 251 composed the in channel 250 -> 251 'a', but.* it has only 'b'"):
        run(*(Node() for _ in range(300)), ranks=ranks, epochs=9)
    assert (epoch, 0) in ran
    assert set(committed) <= set(range(epoch))


UNHEARD = """
import sys, taskgraph as tg

WRONG_FROM = int(sys.argv[1])

class Node(tg.Task):
    def init(self, framework):
        self.id = framework.task_id

    def set_epoch(self, ctx, epoch):
        wrong = self.id == 2 and epoch >= WRONG_FROM
        ctx.compose(self.put, outs=ctx.outbound([1] * wrong, "unheard"))

    def put(self, ins, outs):
        for channel in outs:
            channel.put(1)

    def committed(self, epoch):
        print("committed", epoch, flush=True)

    def exit(self):
        print("exit", flush=True)

job = tg.Job("unheard", num_tasks=3, epochs=int(sys.argv[2]), progress="off")
job.set_task_builder(lambda task: Node())
sys.exit(job.start())
"""


@pytest.mark.soak
@pytest.mark.parametrize(("wrong_from", "epochs"), [(0, 1), (0, 2), (1, 5), (4, 5)])
def test_a_value_that_holds_nobody_up_ends_the_job_before_anything_is_called_of_its_epoch(mpirun, wrong_from, epochs):
    done = mpirun.run(UNHEARD, ranks=3, args=[wrong_from, epochs])
    assert done.status != 0
    assert "task 2 composed the out channel 2 -> 1 'unheard'" in done.stderr
    assert "exit" not in done.stdout
    assert {int(epoch) for epoch in re.findall(r"committed (\d+)", done.stdout)} <= set(range(wrong_from)), done
