"""A rank that does not get on is reported once, with what it does or waits for, and goes on."""

from __future__ import annotations

import pytest

from taskgraph._native.channels.channel import EpochRunner, InboundChannel, Processor
from taskgraph.core.engine.sidecar.stall import StallWatch
from taskgraph.core.tasks.channel import channel_key
from taskgraph.core.tasks.codec import Codec
from taskgraph.ids import ChannelId
from tests.helpers.coordinators.memory import MemoryCoordinator, MemoryStore

NOBODY = MemoryCoordinator(MemoryStore())


def epoch_with(compute, channel: ChannelId | None = None) -> EpochRunner:
    epoch = EpochRunner(Codec())
    ins = () if channel is None else (InboundChannel(epoch, channel, channel_key(channel)),)
    epoch.connect(0, [Processor(2, 0, compute, ins, ())], lambda task: None)
    epoch.begin(7)
    return epoch


def reports(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.message for record in caplog.records if "no progress" in record.message]


def test_a_computation_is_reported_once_with_its_task_and_stack(caplog):
    watch = StallWatch(3, 60.0)

    def compute(ins, outs):
        for now in (0.0, 59.0, 61.0, 200.0):
            watch.run(NOBODY, now)

    epoch = epoch_with(compute)
    watch.watch(epoch)
    epoch.run()
    (report,) = reports(caplog)
    assert "rank 3 has made no progress for 61 s: epoch 7, task 2 is computing in its processor 0" in report
    assert "in compute" in report


def test_the_channel_that_a_rank_waits_for_is_named(caplog):
    watch = StallWatch(3, 60.0)
    watch.watch(epoch_with(lambda ins, outs: None, ChannelId(0, 2, "grad")))
    watch.run(NOBODY, 0.0)
    watch.run(NOBODY, 60.0)
    (report,) = reports(caplog)
    assert f"it is waiting for channel {ChannelId(0, 2, 'grad')}" in report


def test_a_task_that_composes_for_long_is_named_though_its_last_graph_has_channels(caplog):
    watch = StallWatch(3, 60.0)
    epoch = epoch_with(lambda ins, outs: None, ChannelId(0, 2, "grad"))
    epoch.caller = 2
    watch.watch(epoch)
    watch.run(NOBODY, 0.0)
    watch.run(NOBODY, 60.0)
    (report,) = reports(caplog)
    assert "epoch 7, task 2 is running code outside of its processors" in report


def test_progress_begins_the_count_anew_and_zero_turns_it_off(caplog):
    watch, off = StallWatch(3, 60.0), StallWatch(3, 0.0)
    epoch = epoch_with(lambda ins, outs: None)
    for one in (watch, off):
        one.watch(epoch)
    for number in range(10):
        epoch.begin(number)
        watch.run(NOBODY, 59.0 * number)
        off.run(NOBODY, 59.0 * number)
    off.run(NOBODY, 1e6)
    assert reports(caplog) == []


STALLS = """
    import logging, os, time
    import taskgraph as tg
    from taskgraph.loops.run import scheduler

    scheduler.SHORTEST_S = 1000  # no boundary shows that the steps get on

    def note(record):
        with open(f"{os.getpid()}.txt", "a") as file:
            print(record.getMessage().partition(" s: ")[2], file=file)

    def hangs():
        while len(os.listdir()) < 2: time.sleep(0.1)

    def program(comm):
        for step in comm.steps(50):
            hangs() if (comm.rank, step) == (1, 40) else time.sleep(0.1)
            comm.allreduce(step)

    logging.getLogger("taskgraph.core.engine.sidecar.stall").addFilter(note)
    tg.run(program, stall_timeout_s=2, progress="off")
"""


@pytest.mark.soak
def test_a_loop_that_stalls_shows_its_own_lines_and_a_rank_that_waits_for_it_one_line(mpirun, tmp_path):
    assert mpirun.run(STALLS, ranks=2, cwd=tmp_path).status == 0
    (waits,), (computes, *stack) = sorted(path.read_text().splitlines() for path in tmp_path.iterdir())
    assert waits.startswith("task 0 waits for task 1 in line") and waits.endswith("step 40, at `comm.allreduce(step)`")
    assert computes == "task 1 computes in step 40"
    assert [line.split()[-1] for line in stack[:4:2]] == ["program", "hangs"]
