"""All ranks report after the same epochs, whichever of them they time."""

from types import SimpleNamespace

import pytest

from taskgraph.core.engine.worker.task_timer import TaskTimer


def windows(task_ns: int, epochs: int) -> tuple[dict[int, float], int]:
    """Return the time that is reported at each boundary, and how many epochs were timed."""
    runner = SimpleNamespace(spent_ns=None)
    timer, reported, timed = TaskTimer(runner, 100), {}, 0
    for epoch in range(100, 100 + epochs):
        if runner.spent_ns is not None:
            runner.spent_ns[7] = runner.spent_ns.get(7, 0) + task_ns
            timed += 1
        if epoch == timer.due and (seconds := timer.advance()) is not None:
            reported[epoch + 1] = seconds[7]
    return reported, timed


def test_short_tasks_are_timed_rarely_and_reported_at_the_same_boundaries_as_long_ones():
    (short, timed_short), (long, timed_long) = windows(1000, 20_000), windows(10**6, 20_000)
    assert list(short) == list(long) and list(short)[:3] == [104, 112, 128]
    assert (list(short.values()), list(long.values())) == (pytest.approx([1e-6] * 26), pytest.approx([1e-3] * 26))
    assert timed_short < 500 and timed_long == 20_000
