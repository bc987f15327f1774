"""A rank sends first what others wait for, sends it once, and lets it travel while it computes."""

from __future__ import annotations

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.testing.loopback import LoopbackPort
from tests.helpers.jobs import run


def test_a_pipeline_fills_at_once_and_each_task_keeps_its_order():
    ran = tg.scratch([])

    def stage(own):
        def forward(ins, outs):
            ran.append((own, (ins or outs)[0].tag))
            for channel in outs:
                channel.put(0)

        def compose(ctx, epoch):
            for k in range(16):
                ctx.compose(forward, ctx.inbound([own - 1] * (own > 0), k), ctx.outbound([own + 1] * (own < 7), k))

        return compose

    assert run(*map(stage, range(8)), ranks=2) == 0
    assert [one for one in ran if one[0] < 4] == [(own, k) for k in range(16) for own in range(4)]
    assert all([k for task, k in ran if task == own] == list(range(16)) for own in range(8))


@pytest.mark.slow
@pytest.mark.parametrize(("changes_at", "transfers"), [((), 2), ((400,), 2), (range(300, 600), 300)])
def test_an_array_for_many_tasks_of_a_rank_crosses_once_unless_it_changes(monkeypatch, changes_at, transfers):
    readers, arrays, got, send = range(300, 600), [], tg.scratch({}), LoopbackPort.send

    def counting(port, channel, epoch, value, copy):
        arrays.append(type(value) is np.ndarray)
        return send(port, channel, epoch, value, copy)

    def give(ins, outs):
        value = np.zeros(3000)
        for channel in outs:
            value[-1] += channel.task in changes_at
            channel.put(value)

    def task(own):
        def compose(ctx, epoch):
            if own == 0:
                ctx.compose(give, outs=ctx.outbound(readers, "w"))
            elif own in readers:
                ctx.compose(lambda ins, outs: got.update({own: ins[0].get()}), ctx.inbound(0, "w"))

        return compose

    monkeypatch.setattr(LoopbackPort, "send", counting)
    assert run(*map(task, range(600)), ranks=2) == 0
    assert sum(arrays) == transfers, "one message names up to 256 channels"
    assert {own: value[-1] for own, value in got.items()} == {
        own: sum(at <= own for at in changes_at) for own in readers
    }
    assert len({value.ctypes.data for value in got.values()}) == len(readers)


WAITS_FOR_ITS_RECEIVER = """
import os, sys, time, numpy as np, taskgraph as tg

class Sender(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(self.send, outs=ctx.outbound(1, "x"))

    def send(self, ins, outs):
        outs[0].put(np.ones(4 << 20))
        until = time.monotonic() + 30
        while not os.path.exists("arrived") and time.monotonic() < until:
            pass
        print("arrived" if os.path.exists("arrived") else "stuck")

class Receiver(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: ins[0].get().all() and open("arrived", "w").close(), ctx.inbound(0, "x"))

job = tg.Job("transfer", num_tasks=2, epochs=1)
job.set_task_builder(lambda task_id: Receiver() if task_id else Sender())
sys.exit(job.start())
"""


@pytest.mark.soak
def test_a_large_value_travels_over_tcp_while_its_sender_computes(mpirun, tmp_path):
    tcp = {"OMPI_MCA_btl": "self,tcp", "OMPI_MCA_btl_tcp_if_include": "lo"}
    done = mpirun.run(WAITS_FOR_ITS_RECEIVER, ranks=2, env=tcp, cwd=tmp_path)
    assert (done.status, done.stdout) == (0, "arrived\n"), done
