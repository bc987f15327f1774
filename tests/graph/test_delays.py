"""A value that is put in epoch e into a channel with ``delay=d`` is received in epoch e + d."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg
from tests.helpers.jobs import get_into, put, run

RANDOM = Path(__file__).parents[1] / "programs" / "random_graph.py"


class Echo(tg.Task):
    """Sends the number of the epoch to the other task, and changes the array afterwards."""

    def __init__(self, sends=range(100), receives=range(100), delays=(2, 2)):
        self.sends, self.receives, self.delays = sends, receives, delays

    def init(self, framework):
        self.heard = framework.protect("heard", [], copy=False)

    def set_epoch(self, ctx, epoch):
        other = 1 - ctx.task_id
        ctx.compose(self.take, ins=[ctx.inbound(other, "x", delay=self.delays[0])] * (epoch in self.receives))
        ctx.compose(self.give, outs=[ctx.outbound(other, "x", delay=self.delays[1])] * (epoch in self.sends))

    def take(self, ins, outs):
        self.heard += [None if channel.get() is None else int(channel.get()[0]) for channel in ins]

    def give(self, ins, outs):
        for channel in outs:
            value = np.full(50_000, self.ctx.epoch)
            channel.put(value, copy=False)
            value[:] = -1

    def exit(self):
        return self.heard


def heard(epochs, ranks=1, options=None, **arguments):
    job = tg.Job("echo", 2, epochs=epochs, progress="off", **options or {})
    job.set_task_builder(lambda task_id: Echo(**arguments))
    assert (job.start() if ranks == 1 else tg.testing.run(job, ranks=ranks)) == 0
    return job.results[0]


@pytest.mark.parametrize("ranks", [1, 2])
def test_the_first_epochs_get_none_and_the_others_a_copy_of_an_earlier_value(ranks):
    assert heard(6, ranks) == [None, None, 0, 1, 2, 3]


def test_the_first_epochs_need_no_receiver_and_the_last_ones_no_sender():
    assert heard(6, sends=range(4), receives=range(2, 6)) == [0, 1, 2, 3]


def test_values_on_their_way_survive_a_restore():
    assert heard(6, options={"rehearse": True}) == [None, None, 0, 1, 2, 3]


def test_the_final_checkpoint_has_them_for_a_longer_run(tmp_path):
    heard(3, options={"checkpoint": tmp_path})
    assert heard(6, options={"checkpoint": tmp_path}) == [None, None, 0, 1, 2, 3]


@pytest.mark.parametrize("ranks", [1, 2])
@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"sends": (0, 1, 3)}, "composed no out channel of that tag to task . in epoch 2"),
        ({"receives": (2, 3, 5)}, "composed no in channel of that tag from task . in epoch 4"),
        ({"delays": (1, 2)}, "'x' with delay=1"),
    ],
)
def test_a_missing_end_is_named_with_its_epoch(ranks, arguments, message):
    with pytest.raises(tg.GraphError, match=message):
        heard(6, ranks, **arguments)


@pytest.mark.parametrize("delay", [-1, 1.5, "2", True, 10**6])
def test_a_delay_is_a_number_of_epochs(delay):
    with pytest.raises(tg.UsageError, match=f"delay={delay!r} is not a number of epochs"):
        heard(1, delays=(delay, delay))


@pytest.mark.soak
def test_random_graphs_with_delays_in_each_kind_of_collective_have_the_result_of_a_plain_loop():
    command = [sys.executable, RANDOM, "--sleep", "0", "--epochs", "20", "--seeds", *map(str, range(20))]
    printed = subprocess.run(command, capture_output=True, text=True, check=True, timeout=120).stdout
    assert printed.count(" right\n") == 20


def test_ends_that_differ_only_in_their_delays_are_named_with_both():
    def sender(ctx, epoch):
        ctx.compose(put(1), outs=ctx.outbound(1, "x", delay=2))

    def receiver(ctx, epoch):
        ctx.compose(get_into([]), ins=ctx.inbound(0, "x", delay=3))

    with pytest.raises(tg.GraphError, match=r"delay=2.* has only 'x' with delay=3"):
        run(sender, receiver, epochs=6)
