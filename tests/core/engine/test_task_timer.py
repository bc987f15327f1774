"""A rank reports twice a second or after each epoch, however old the job is, and times short tasks rarely."""

from types import SimpleNamespace

import numpy as np
import pytest

from taskgraph.core.engine.worker.task_timer import TaskTimer


def windows(epochs_s):
    """Return the reports of a task that takes these times in its epochs, by their time, and the timed epochs."""
    runner = SimpleNamespace(spent_ns=None)
    timer, reported, timed, now = TaskTimer(runner, 100, 0.0), {}, 0, 0.0
    for epoch, seconds in enumerate(epochs_s, 100):
        now += seconds
        if runner.spent_ns is not None:
            runner.spent_ns[7] = runner.spent_ns.get(7, 0) + round(seconds * 1e9)
            timed += 1
        if epoch == timer.due and (means := timer.advance(now)) is not None:
            reported[now] = means[7]
    return reported, timed


@pytest.mark.parametrize("epoch_s", [2e-5, 1e-3, 0.12, 3.0])
def test_reports_stay_frequent(epoch_s):
    reported, _ = windows([epoch_s] * max(int(6 / epoch_s), 2000))
    gaps = np.diff(list(reported))[2:]
    assert max(0.5, epoch_s) * 0.999 <= gaps.min() and gaps.max() <= max(0.7, epoch_s) * 1.001
    assert list(reported.values()) == pytest.approx([epoch_s] * len(reported))


def test_short_tasks_are_timed_rarely_and_long_ones_always():
    assert windows([2e-5] * 200_000)[1] - windows([2e-5] * 10_000)[1] < 200
    assert windows([1e-3] * 20_000)[1] == 20_000


def test_a_report_comes_soon_after_the_epochs_have_become_much_slower():
    reported, _ = windows([1e-3] * 10_000 + [1e-2] * 1000)
    assert min(at for at, seconds in reported.items() if seconds > 0.009) < 10 + 2.5
