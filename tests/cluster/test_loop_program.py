"""A loop program on three hosts under Slurm ends with the bits that it has in one process, whatever happens to it."""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

import pytest
from batch import RING, Batch, assert_nothing_left, kill, ranks
from lab import HEAD, Lab

from taskgraph.testing import spmd

PROGRAM = RING.with_name("loop_ring.py")


@pytest.fixture(scope="module")
def expected() -> set[str]:
    lines = spmd.run(PROGRAM, ranks=1, args=[0]).stdout.splitlines()
    assert lines[-9].startswith("result 0")
    return set(lines[-9:])


@pytest.mark.parametrize(
    ("event", "said"),
    [
        (lambda lab, job: kill(lab, "n2", ranks(lab, "n2", PROGRAM)[0]), "1 failure survived"),
        (lambda lab, job: lab.power_off("n2"), "on host n2"),
        (lambda lab, job: lab.power_off("n2", silently=False), "2 of 3 hosts answer"),
        (lambda lab, job: lab.run(HEAD, "scancel", "--signal=USR1", "--batch", job.number), "requeuing Slurm job"),
    ],
    ids=["a rank dies", "a host falls silent", "the connections of a host close", "it is queued again"],
)
def test_a_loop_goes_on(lab: Lab, submit: Callable[..., Batch], expected, event, said):
    command = [sys.executable, "-m", "taskgraph", "run", "--requeue", str(PROGRAM), "30"]
    env = {"TASKGRAPH_CHECKPOINT": str(lab.directory / f"checkpoints-{time.time_ns()}")}
    job = submit(command, "--nodes=3", "--ntasks-per-node=2", "--no-kill", "--requeue", env=env)
    job.wait_for_line("^step 90$")
    event(lab, job)
    assert job.finish() == "COMPLETED", job.text()
    assert job.results() == expected and said in job.text(), job.text()
    assert job.text().splitlines().count("step 0") == 1, "it has not begun anew"
    assert "epoch" not in job.text(), "people count steps"
    assert_nothing_left(lab, ["n1", "n3"])
