"""A graph that cannot go on ends with an error. One that is only slow does not."""

import threading

import pytest

import taskgraph as tg
from taskgraph.core.engine.worker import composing
from taskgraph.testing.loopback import LoopbackTransport
from tests.helpers.jobs import get_into, put, run

LOSES_A_VALUE = """
    import os, sys
    import numpy as np
    import taskgraph as tg
    from taskgraph._native.channels.channel import Port
    from taskgraph.core.engine.worker.composing import Routes

    class Lossy(Port):
        def __init__(self, port):
            self.port = port

        def send(self, channel, epoch, value, copy):
            return 0 if epoch == 12 else self.port.send(channel, epoch, value, copy)

    def to(routes, task, to=Routes.to):
        port = to(routes, task)
        return Lossy(port) if port is not None and task == 0 and os.environ["LOSES"] else port

    Routes.to = to

    class Node(tg.Task):
        def init(self, framework):
            self.u = framework.protect("u", np.full(5000, framework.task_id))

        def set_epoch(self, ctx, epoch):
            ctx.compose(self.send, outs=ctx.outbound((ctx.task_id + 1) % 4, "u"))
            ctx.compose(self.add, ins=ctx.inbound((ctx.task_id - 1) % 4, "u"))

        def send(self, ins, outs):
            outs[0].put(self.u)

        def add(self, ins, outs):
            self.u += ins[0].get() + self.ctx.epoch

        def exit(self):
            return int(self.u[0])

    lookahead = int(sys.argv[1])
    job = tg.Job("ring", num_tasks=4, epochs=20, backups=1, protect_every=4, lookahead=lookahead, checkpoint="saved")
    job.set_task_builder(lambda task_id: Node())
    status = job.start()
    if job.is_main:
        print(job.results)
    sys.exit(status)
"""


def plain_ring():
    u = list(range(4))
    for epoch in range(20):
        u = [u[task] + u[task - 1] + epoch for task in range(4)]
    return u


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("lookahead", "faults"), [(0, "kill rank=1 epoch=5"), (0, ""), (4, "")])
def test_a_lost_value_is_named_and_the_work_is_saved(mpirun, tmp_path, lookahead, faults):
    options = {"ranks": 3, "args": [lookahead], "cwd": tmp_path, "ulfm": True}
    env = {"TASKGRAPH_RANKS_PER_HOST": "1", "LOSES": "1", "TASKGRAPH_FAULTS": faults}
    done = mpirun.run(LOSES_A_VALUE, env=env, **options)
    assert (done.status, done.stdout) == (1, ""), done
    assert "hangs in epoch 12: task 0 waits for the value of channel 3 -> 0 'u', which has been put" in done.stderr
    assert tg.load_checkpoint(str(tmp_path / "saved")).epoch == 12

    done = mpirun.run(LOSES_A_VALUE, env=env | {"LOSES": "", "TASKGRAPH_FAULTS": ""}, **options)
    assert (done.status, done.stdout) == (0, f"{plain_ring()}\n"), done


def test_a_value_raises_nothing_however_many_probes_overtake_it(monkeypatch):
    post, judge, held, probes = LoopbackTransport._post, composing.Composing._judge, tg.scratch([]), []
    is_under_way = threading.Event()

    def post_slowly(transport, peer, message):
        if len(message) == 3 and message[1] == 2:
            transport.sent += 1
            held.append((transport._network.inboxes[peer], message))
            is_under_way.set()
        else:
            post(transport, peer, message)

    def count(self, activity):
        judge(self, activity)
        probes.extend([activity] if is_under_way.is_set() else [])
        if len(probes) == 5:
            inbox, message = held.pop()
            inbox.put(message)

    monkeypatch.setattr(LoopbackTransport, "_post", post_slowly)
    monkeypatch.setattr(composing.Composing, "_judge", count)
    got = tg.scratch([])

    def sends(ctx, epoch):
        ctx.compose(put(epoch), outs=ctx.outbound(2, "slow"))

    def receives(ctx, epoch):
        ctx.compose(get_into(got), ins=ctx.inbound(1, "slow"))

    assert run(None, sends, receives, ranks=3, epochs=4) == 0
    assert got == [0, 1, 2, 3] and probes[3] == probes[4]
