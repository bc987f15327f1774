"""A job that resumes from a checkpoint names the variables with a time of an earlier run."""

from __future__ import annotations

import os
import re
import signal
import time
from datetime import UTC, datetime, timedelta
from types import SimpleNamespace

import pytest

import taskgraph as tg


def stop_once(folder, step):
    if step in (2, 5) and not os.path.exists(folder / f"{step}"):
        os.mkdir(folder / f"{step}")
        os.kill(os.getpid(), signal.SIGUSR1)


def reads_clocks(comm, folder):
    began, deadline, nanoseconds = time.time(), time.monotonic() + 3600, time.time_ns()
    timer = SimpleNamespace(start=time.perf_counter(), limits={"end": datetime.now(UTC) + timedelta(hours=1)})
    best, took = time.monotonic() // 1e9 + 1e7, time.perf_counter() - timer.start
    for step in comm.steps(8):
        stop_once(folder, step)
        best /= 2
    return began, deadline, nanoseconds, timer, best, took


def adds_up_its_steps(comm, folder):
    spent, fixed = 0.0, datetime(time.gmtime().tm_year, 1, 1, tzinfo=UTC)
    for step in comm.steps(8):
        began = time.monotonic()
        stop_once(folder, step)
        spent += time.monotonic() - began
        if comm.bcast(spent > 3600):
            break
    return spent, fixed


@pytest.mark.slow
@pytest.mark.parametrize(
    ("program", "names"),
    [
        (reads_clocks, {"began", "deadline", "nanoseconds", "timer.start", "timer.limits['end']"}),
        (adds_up_its_steps, set()),
    ],
)
def test_each_resumed_run_warns_once_of_the_times_from_before_the_loop(tmp_path, caplog, program, names):
    def named():
        found = re.findall("restored a timestamp of an earlier run in (.*), so subtracting", caplog.text)
        caplog.clear()
        return sorted(name for one in found for name in one.split(", "))

    options = {"args": (tmp_path,), "tasks": 2, "name": "clock", "checkpoint": str(tmp_path / "kept")}
    options["rehearse"] = 1  # a boundary before each step, so that the job stops before its end
    for expected in (set(), names):
        with pytest.raises(SystemExit, match="75"):
            tg.run(program, progress="off", **options)
        assert named() == sorted(expected)
    tg.run(program, progress="off", **options)
    assert named() == sorted(names)
