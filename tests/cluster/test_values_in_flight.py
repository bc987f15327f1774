"""A host falls silent while long values travel, and only its own ranks are lost.

``SILENT_HOST_JOBS=20 python -m pytest tests/cluster/test_values_in_flight.py`` runs a longer series.
"""

from __future__ import annotations

import os
import random
import sys
import time
from collections.abc import Callable, Iterator

import pytest
from batch import Batch, assert_nothing_left
from lab import ROOT, Lab

PROGRAM = ROOT / "tests" / "programs" / "long_values.py"
JOBS = int(os.environ.get("SILENT_HOST_JOBS", "3"))
VALUES = [(256, 8), (2048, 1), (512, 3)]
"""The size of an array in KiB, and how many a task sends to each other one in an epoch."""
RETRIES = "/proc/sys/net/ipv4/tcp_retries2"


@pytest.fixture
def impatient_tcp(lab: Lab) -> Iterator[None]:
    """Let connections to a silent host fail after 13 s instead of 15 minutes, so that the job lives to see that."""
    before = lab.admin("n1", "cat", RETRIES).strip()
    for host in lab.names:
        lab.admin(host, "sh", "-c", f"echo 5 > {RETRIES}")
    yield
    lab.restore()
    for host in lab.names:
        lab.admin(host, "sh", "-c", f"echo {before} > {RETRIES}")


@pytest.mark.usefixtures("impatient_tcp")
@pytest.mark.parametrize("number", range(JOBS))
def test_a_host_that_falls_silent_while_long_values_travel_is_survived_in_place(
    lab: Lab, submit: Callable[..., Batch], number: int
):
    draw = random.Random(number)
    (kib, arrays), victim = VALUES[number % len(VALUES)], draw.choice(["n2", "n3"])
    options = ["--tasks=6", "--epochs=40", f"--kib={kib}", f"--arrays={arrays}", "--sleep=0.02"]
    command = [sys.executable, "-m", "taskgraph", "run", str(PROGRAM), *options]
    job = submit(command, "--nodes=3", "--ntasks-per-node=2", "--no-kill")
    job.wait_for_line("^epoch 3$")
    time.sleep(draw.uniform(0, 0.3))  # values travel for most of an epoch
    lab.power_off(victim)

    assert job.finish() == "COMPLETED", job.text()
    text = job.text()
    assert "\nright\n" in text and "with 4 ranks: this costs" in text, text
    assert not any(sign in text for sign in ("by 3 ranks", "launching it again", "Signal: ")), text
    assert_nothing_left(lab, [host for host in lab.names if host != victim])
