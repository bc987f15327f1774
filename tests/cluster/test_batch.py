"""What a batch system does to a job: warnings before its end, requeues, suspension; and the loss of its first host."""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest
from batch import EPOCHS, LIMIT_S, PAST_LEASE_S, Batch, assert_nothing_left, pids, ring, undisturbed
from lab import HEAD, Lab

TWO_HOSTS = ("--nodes=2", "--ntasks-per-node=2", "--no-kill", "--requeue")
SHORT = 60


@pytest.fixture
def checkpoint(lab: Lab) -> dict[str, str]:
    """Where a job writes its checkpoints: where all hosts see it."""
    place = lab.directory / f"checkpoints-{time.time_ns()}"
    place.mkdir()
    return {"TASKGRAPH_CHECKPOINT": place.as_uri(), "TASKGRAPH_CHECKPOINT_EVERY": "20"}


def assert_gone_on(job: Batch, epochs: int = EPOCHS) -> None:
    """The job was queued again, and has done no epoch twice but the one that was not finished."""
    assert job.finish() == "COMPLETED", job.text()
    assert job.results() == undisturbed(epochs), job.text()
    done = job.epochs()
    again = [number for number in set(done) if done.count(number) > 1]
    assert len(again) <= 1, (again, job.text())


def test_a_warning_by_hand_leads_to_a_checkpoint_and_a_requeue_that_goes_on_from_it(
    lab: Lab, submit: Callable[..., Batch], checkpoint: dict[str, str]
):
    job = submit(ring("--requeue"), *TWO_HOSTS, env=checkpoint)
    job.wait_for_line(f"^epoch {SHORT}$")
    lab.run(HEAD, "scancel", "--signal=USR1", "--batch", job.number)
    assert_gone_on(job)
    assert "requeuing Slurm job" in job.text()
    assert_nothing_left(lab, lab.names)


def test_a_task_of_an_array_that_stops_is_queued_again_alone(
    lab: Lab, submit: Callable[..., Batch], checkpoint: dict[str, str]
):
    """The task that starts last has the id of the whole array."""
    job = submit(ring("--requeue"), "--array=0-1", "--ntasks=1", "--requeue", env=checkpoint)
    lab.wait_for(lambda: job.epochs().count(20) == 2, "both tasks run", LIMIT_S)
    lab.run(HEAD, "scancel", "--signal=USR1", "--batch", f"{job.number}_1")
    lab.wait_for(lambda: job.epochs().count(EPOCHS - 1) == 2, "both tasks reach their end", LIMIT_S)
    lab.wait_for(lambda: not lab.admin(HEAD, "squeue", "--noheader").strip(), "the array has ended", LIMIT_S)
    shown = [lab.admin(HEAD, "scontrol", "-o", "show", "job", f"{job.number}_{task}") for task in (0, 1)]
    assert [re.findall(r"JobState=(\w+).*Restarts=(\d+)", one) for one in shown] == [
        [("COMPLETED", "0")],
        [("COMPLETED", "1")],
    ], job.text()
    assert f"requeuing Slurm job {job.number}_1" in job.text()


def test_the_warning_before_the_time_limit_does_the_same(
    lab: Lab, submit: Callable[..., Batch], checkpoint: dict[str, str]
):
    job = submit(ring("--requeue", epochs=60, ms=1000), *TWO_HOSTS, "--time=1", "--signal=B:USR1@15", env=checkpoint)
    job.wait_for_line("requeuing Slurm job")
    job.wait_for_line(r"^epoch \d+$")
    lab.admin(HEAD, "scontrol", "update", f"jobid={job.number}", "timelimit=10")
    assert_gone_on(job, epochs=60)
    assert_nothing_left(lab, lab.names)


def test_a_job_that_is_preempted_goes_on_when_it_is_its_turn_again(
    lab: Lab, submit: Callable[..., Batch], checkpoint: dict[str, str], tmp_path: Path
):
    job = submit(ring("--requeue"), *TWO_HOSTS, "--signal=B:USR1@20", env=checkpoint)
    job.wait_for_line(f"^epoch {SHORT}$")
    urgent = submit(["sleep", "5"], "--partition=urgent", "--nodes=3", "--exclusive")
    assert urgent.finish() == "COMPLETED"
    assert_gone_on(job)
    assert_nothing_left(lab, lab.names)


def test_a_job_whose_first_host_is_lost_is_queued_again_and_goes_on_from_its_checkpoint(
    lab: Lab, submit: Callable[..., Batch], checkpoint: dict[str, str]
):
    """Slurm itself would not: a job that is not to be killed with a host counts as running on the others."""
    brief = {**checkpoint, "TASKGRAPH_ETCD_LOST_AFTER_S": "5"}
    job = submit(ring("--requeue"), *TWO_HOSTS, "--nodelist=n1,n2", env=brief)
    job.wait_for_line(f"^epoch {SHORT}$")
    lab.power_off("n1")
    lab.wait_for(lambda: lab.state(job.number) != "RUNNING", "the other host has it queued again", LIMIT_S)
    lab.boot("n1")
    assert job.finish() == "COMPLETED", job.text()
    assert job.results() == undisturbed(), job.text()
    resumed_at = re.findall(r"goes on at epoch (\d+), from checkpoint", job.text())
    assert resumed_at and int(resumed_at[-1]) >= SHORT - 40, job.text()
    assert_nothing_left(lab, lab.names)


def test_a_whole_job_that_is_suspended_and_resumed_accuses_nobody(lab: Lab, submit: Callable[..., Batch]):
    job = submit(ring(ms=100), *TWO_HOSTS)
    job.wait_for_line(f"^epoch {SHORT}$")
    lab.admin(HEAD, "scontrol", "suspend", job.number)
    time.sleep(3)  # Slurm sends SIGTSTP, and freezes the processes 2 s later
    before = len(job.epochs())
    time.sleep(PAST_LEASE_S)
    assert len(job.epochs()) <= before + 1
    lab.admin(HEAD, "scontrol", "resume", job.number)
    assert job.finish() == "COMPLETED", job.text()
    assert job.results() == undisturbed()
    assert "lost" not in job.text()
    assert "launching it again" not in job.text()
    assert_nothing_left(lab, lab.names)


@pytest.mark.site(has_private_tmp=False)
def test_after_a_job_is_cancelled_nothing_is_left(lab: Lab, submit: Callable[..., Batch]):
    job = submit(ring(), *TWO_HOSTS)
    job.wait_for_line("^epoch 20$")
    lab.run(HEAD, "scancel", job.number)
    assert job.finish() == "CANCELLED"
    assert_nothing_left(lab, lab.names)
    assert not pids(lab, "n1", "ring.py")


def test_slurm_takes_a_generated_script_and_the_threads_of_a_rank_have_several_cpus(lab: Lab):
    driver, script, out = (lab.directory / name for name in ("cpus.py", "cpus.sh", "cpus.txt"))
    driver.write_text("import os\nprint(os.environ['OMP_NUM_THREADS'], len(os.sched_getaffinity(0)))")
    options = ["--threads", "2", "--memory", "1G", f"--directive=--output={out}", driver]
    script.write_text(lab.run(HEAD, sys.executable, "-m", "taskgraph", "slurm", "script", *options))
    job = lab.submit(script)
    lab.wait_for(lambda: lab.state(job) in ("COMPLETED", "FAILED"), "the job ends", LIMIT_S)
    assert [min(int(word), 2) for word in out.read_text().split()] == [2, 2, 2, 2], out.read_text()


@pytest.mark.parametrize("asked", [[], ["--cpus-per-task=1"]], ids=["no number of CPUs", "one CPU each"])
def test_under_srun_the_ranks_of_torch_have_all_cpus_and_rank_0_is_at_the_masters_address(
    lab: Lab, submit: Callable[..., Batch], asked: list[str]
):
    """Slurm by itself would number the ranks from n1 on."""
    report = (
        'echo "rank $RANK $(hostname) $MASTER_ADDR $GROUP_RANK $LOCAL_WORLD_SIZE'
        ' $(scontrol -o show step $SLURM_JOB_ID.$SLURM_STEP_ID | grep -o " CPUs=[0-9]*")"'
    )
    command = [sys.executable, "-m", "taskgraph", "run", "--torch", "--launcher", "srun", "--host", "n2:2,n1:2"]
    job = submit([*command, "--", "sh", "-c", report], "--nodelist=n1,n2", "--ntasks-per-node=2", "--exclusive", *asked)
    assert job.finish() == "COMPLETED", job.text()
    found = sorted(line.split()[1:] for line in job.text().splitlines() if line.startswith("rank "))
    hosts = ["n2", "n2", "n1", "n1"]
    wanted = [[str(rank), host, lab.address("n2"), str(rank // 2), "2", "CPUs=8"] for rank, host in enumerate(hosts)]
    assert found == wanted, job.text()
