"""`put` and `get` work in the threads that a processor waits for."""

import sys
import threading
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.jobs import get_into, on_any_ranks, put, run

PIECES = """
    import sys
    from concurrent.futures import ThreadPoolExecutor
    import numpy as np
    import taskgraph as tg

    POOL = ThreadPoolExecutor(4)

    class Cell(tg.Task):
        def init(self, framework):
            self.u = framework.protect("u", np.arange(1 << 14) + framework.task_id)

        def set_epoch(self, ctx, epoch):
            total = ctx.allreduce("total")
            ctx.compose(self.send, outs=[total, *(ctx.outbound((ctx.task_id + 1) % 3, part) for part in range(12))])
            ctx.compose(self.add, ins=[total, *(ctx.inbound((ctx.task_id - 1) % 3, part) for part in range(12))])

        def send(self, ins, outs):
            list(POOL.map(lambda at: outs[at].put({"u": self.u * at}), range(len(outs))))

        def add(self, ins, outs):
            self.u[:] = (self.u + sum(POOL.map(lambda end: end.get()["u"], ins))) % 1000003

        def exit(self):
            return int(self.u.sum())

    job = tg.Job("pieces", num_tasks=3, epochs=40, backups=1)
    job.set_task_builder(lambda task_id: Cell())
    status = job.start()
    if job.is_main:
        print(job.results)
    sys.exit(status)
"""


def in_thread(function, *arguments, **keywords):
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function, *arguments, **keywords).result()


def test_a_job_whose_threads_put_and_get_survives_a_death(mpirun):
    u = np.arange(1 << 14) + np.arange(3)[:, None]
    for _ in range(40):
        u = (u + np.roll(u, 1, axis=0) * sum(range(13))) % 1000003
    env = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_FAULTS": "kill rank=1 epoch=20 phase=send"}
    done = mpirun.run(PIECES, ranks=3, env=env, ulfm=True)
    assert (done.status, done.stdout) == (0, f"{u.sum(axis=1).tolist()}\n"), done
    assert "Signal: " not in done.stderr and "NOT PROTECTED" not in done.stderr


@on_any_ranks
@pytest.mark.parametrize("size", [3, 50_000])
@pytest.mark.parametrize(("delay", "copy"), [(0, True), (1, True), (1, False)])
def test_what_a_thread_changes_after_its_put_does_not_arrive(ranks, size, delay, copy):
    def send(ins, outs):
        array = np.ones(size)
        in_thread(outs[0].put, array, copy=copy)
        in_thread(outs[1].put, [array], copy=False)
        array[:] = 0

    def sends(ctx, epoch):
        ctx.compose(send, outs=[ctx.outbound(1, tag, delay=delay) for tag in "ab"])

    def receives(ctx, epoch):
        ctx.compose(get_into(got), ins=[ctx.inbound(0, tag, delay=delay) for tag in "ab"])

    got = tg.scratch([])
    assert run(sends, receives, ranks=ranks, epochs=2) == 0
    assert [np.sum(value) for value in got[-2:]] == [size, size]


def test_an_array_that_a_thread_lends_is_read_only_at_once():
    def send(ins, outs):
        in_thread(outs[0].put, array, copy=False)
        assert not array.flags.writeable

    def compose(ctx, epoch):
        ctx.compose(send, outs=ctx.outbound(0, "a"))
        ctx.compose(get_into([]), ins=ctx.inbound(0, "a"))

    array = np.ones(5)
    assert run(compose) == 0 and array.flags.writeable


@on_any_ranks
def test_a_thread_may_put_any_mapping_into_an_exchange(ranks):
    def compose(ctx, epoch):
        letters, mail = defaultdict(lambda: 0, {0: ctx.task_id}), ctx.exchange("mail")
        ctx.compose(lambda ins, outs: in_thread(outs[0].put, letters), outs=mail)
        ctx.compose(get_into(got if ctx.task_id == 0 else []), ins=mail)

    got = tg.scratch([])
    assert run(compose, compose, ranks=ranks) == 0 and got == [{0: 0, 1: 1}]


def test_threads_that_get_a_result_together_get_one_copy_and_leave_the_original_to_the_other_tasks():
    def change(ins, outs):
        with ThreadPoolExecutor(4) as pool:
            values = list(pool.map(lambda _: ins[0].get(), range(4)))
        assert all(value is values[0] for value in values)
        seen.append(sum(item["n"] for item in values[0]))
        values[0].clear()

    def compose(ctx, epoch):
        news = ctx.broadcast("news")
        if ctx.task_id == 0:
            ctx.compose(put([{"n": 1} for _ in range(2000)]), outs=news)
        ctx.compose(change, ins=news)

    seen, interval = tg.scratch([]), sys.getswitchinterval()
    sys.setswitchinterval(1e-6)
    try:
        assert run(*[compose] * 4, epochs=5) == 0
    finally:
        sys.setswitchinterval(interval)
    assert seen == [2000] * 20


def test_a_second_put_in_another_thread_is_refused():
    def twice(ins, outs):
        in_thread(outs[0].put, 1)
        outs[0].put(2)

    def compose(ctx, epoch):
        ctx.compose(twice, outs=ctx.outbound(0, "a"))
        ctx.compose(get_into([]), ins=ctx.inbound(0, "a"))

    with pytest.raises(tg.GraphError, match="was given a second value"):
        run(compose)


def test_a_processor_that_returns_during_the_put_of_its_thread_is_named():
    began, may_end, threads = threading.Event(), threading.Event(), []

    class Slow:
        def __reduce__(self):
            began.set()
            may_end.wait(60)
            return int, ()

    def hasty(ins, outs):
        threads.append(threading.Thread(target=outs[0].put, args=[Slow()]))
        threads[0].start()
        began.wait(60)

    def compose(ctx, epoch):
        ctx.compose(hasty, outs=ctx.outbound(0, "a"))
        ctx.compose(get_into([]), ins=ctx.inbound(0, "a"))

    with pytest.raises(tg.GraphError, match="returned while one of its threads was in put"):
        run(compose)
    may_end.set()
    threads[0].join(60)


FORTRAN = np.arange(60.0).reshape(3, 4, 5, order="F")


@on_any_ranks
@pytest.mark.parametrize("call", [lambda put, value: put(value), in_thread], ids=["main thread", "other thread"])
@pytest.mark.parametrize("array", [FORTRAN[1:], FORTRAN[::-1, ::2], FORTRAN[:, 1], FORTRAN.T[:, 1:], FORTRAN[1, :, 1]])
def test_a_slice_arrives_in_the_memory_order_of_its_array(ranks, call, array):
    def sends(ctx, epoch):
        ends = [ctx.outbound(1, "a"), ctx.broadcast("b", among=[1])]
        ctx.compose(lambda ins, outs: [call(out.put, array) for out in outs], outs=ends)

    def receives(ctx, epoch):
        ctx.compose(get_into(got), ins=[ctx.inbound(0, "a"), ctx.broadcast("b", among=[1])])

    got, plain = tg.scratch([]), array.copy(order="K")
    assert run(sends, receives, ranks=ranks) == 0
    assert [(value.tolist(), value.strides) for value in got] == [(plain.tolist(), plain.strides)] * 2


@on_any_ranks
@pytest.mark.parametrize("call", [lambda put, value: put(value), in_thread], ids=["main thread", "other thread"])
def test_so_does_an_item_of_a_scatter_or_an_exchange(ranks, call):
    def sends(ctx, epoch):
        def put(ins, outs):
            for out, value in zip(outs, [[FORTRAN[1:]], {1: FORTRAN[1:]}], strict=True):
                call(out.put, value)

        ctx.compose(put, outs=[ctx.scatter("s", among=[1]), ctx.exchange("e")])
        ctx.compose(lambda ins, outs: None, ins=ctx.exchange("e"))

    def receives(ctx, epoch):
        ctx.compose(lambda ins, outs: outs[0].put({}), outs=ctx.exchange("e"))
        ctx.compose(get_into(got), ins=[ctx.scatter("s", among=[1]), ctx.exchange("e")])

    got, plain = tg.scratch([]), FORTRAN[1:].copy(order="K")
    assert run(sends, receives, ranks=ranks) == 0
    assert [(value.tolist(), value.strides) for value in (got[0], got[1][0])] == [(plain.tolist(), plain.strides)] * 2
