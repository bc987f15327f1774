"""``scancel`` ends a job for good, with a checkpoint. An end that Slurm itself has chosen requeues it."""

from __future__ import annotations

import re
import sys
import time

import pytest
from batch import RING, assert_nothing_left
from lab import HEAD

import taskgraph as tg

PROGRAM = RING.with_name("steps_ring.py")


@pytest.fixture
def place(lab):
    return lab.directory / f"checkpoints-{time.time_ns()}"


def submit_ring(submit, place, *sbatch, flags=(), ms=100):
    """Submit a job that writes a checkpoint only when it stops."""
    command = [sys.executable, "-m", "taskgraph", "run", "--requeue", *flags, str(PROGRAM), str(ms)]
    env = {"TASKGRAPH_CHECKPOINT": str(place), "TASKGRAPH_CHECKPOINT_EVERY": "1h"}
    return submit(command, "--no-kill", "--requeue", *sbatch, env=env)


def restarts(lab, job):
    return int(re.findall(r"Restarts=(\d+)", lab.admin(HEAD, "scontrol", "-o", "show", "job", job.number))[0])


@pytest.mark.parametrize(("hosts", "launcher"), [(1, "mpirun"), (2, "mpirun"), (2, "srun")])
def test_a_cancelled_job_writes_a_checkpoint_and_does_not_come_back(lab, submit, place, hosts, launcher):
    job = submit_ring(
        submit, place, f"--nodes={hosts}", f"--ntasks-per-node={2 // hosts}", flags=["--launcher", launcher]
    )
    job.wait_for_line("^step 30$")
    lab.run(HEAD, "scancel", job.number)
    assert (job.finish(), restarts(lab, job)) == ("CANCELLED", 0), job.text()
    assert "was cancelled, so it was not requeued" in job.text(), job.text()
    assert tg.load_checkpoint(place).step >= 30, job.text()
    assert_nothing_left(lab, lab.names)


def test_a_job_that_reaches_its_time_limit_without_a_warning_is_queued_again(lab, submit, place):
    job = submit_ring(submit, place, "--nodes=2", "--ntasks-per-node=1", "--time=1", ms=500)
    job.wait_for_line("goes on at step [1-9]")
    assert "requeuing Slurm job" in job.text()
    assert restarts(lab, job) == 1


def test_a_job_that_slurm_has_requeued_is_not_requeued_again(lab, submit, place):
    job = submit_ring(submit, place, "--nodes=1", "--ntasks-per-node=2")
    job.wait_for_line("^step 30$")
    lab.run(HEAD, "scontrol", "requeue", job.number)
    job.wait_for_line("goes on at step [1-9]")
    assert "Slurm has already requeued job" in job.text(), job.text()
    assert restarts(lab, job) == 1


def test_a_requeued_job_that_is_cancelled_while_it_writes_its_checkpoint_does_not_come_back(lab, submit, place):
    job = submit_ring(submit, place, "--nodes=1", "--ntasks-per-node=2", ms=4000)
    job.wait_for_line("step [1-9] of 300")
    lab.run(HEAD, "scontrol", "requeue", job.number)
    lab.run(HEAD, "scancel", job.number)
    assert job.finish() == "CANCELLED", job.text()
    assert "requeuing Slurm job" not in job.text(), job.text()
    assert "goes on at" not in job.text(), job.text()
