"""A script with `tg.steps` on three hosts under Slurm ends with the bits that it has without failures."""

from __future__ import annotations

import sys
import time

import pytest
from batch import RING, assert_nothing_left
from lab import HEAD

from taskgraph.testing import spmd

PROGRAM = RING.with_name("steps_ring.py")


@pytest.fixture(scope="module")
def expected():
    return set(spmd.run(PROGRAM, ranks=3, args=[0]).stdout.splitlines()[-3:])


@pytest.mark.parametrize(
    ("event", "said"),
    [
        (lambda lab, job: lab.power_off("n2"), "the program needs all its 3 ranks"),
        (lambda lab, job: lab.run(HEAD, "scancel", "--signal=USR1", "--batch", job.number), "Slurm queues job"),
    ],
    ids=["a host falls silent", "it is queued again"],
)
def test_a_script_goes_on(lab, submit, expected, event, said):
    command = [sys.executable, "-m", "taskgraph", "run", "--requeue", str(PROGRAM), "30"]
    env = {"TASKGRAPH_CHECKPOINT": str(lab.directory / f"checkpoints-{time.time_ns()}"), "TASKGRAPH_BACKUPS": "1"}
    job = submit(command, "--nodes=3", "--ntasks-per-node=1", "--no-kill", "--requeue", env=env)
    job.wait_for_line("^step 150$")
    event(lab, job)
    assert job.finish() == "COMPLETED", job.text()
    assert job.results() == expected and said in job.text() and "goes on at step" in job.text(), job.text()
    assert_nothing_left(lab, ["n1", "n3"])
