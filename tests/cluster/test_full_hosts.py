"""A graph whose state takes 70 % of a real memory limit on each host, with no option but ``checkpoint=``."""

import re
import subprocess
import sys
import time

import pytest
from batch import LIMIT_S, RING, assert_nothing_left, kill, ranks
from lab import HEAD

PROGRAM = RING.with_name("large_graph.py")
LIMIT_MIB, TASKS, TASK_MIB = 1500, 4, 525
"""Each host runs two tasks."""


@pytest.fixture
def limited(lab):
    if lab.memory is None:
        pytest.skip("this needs the memory controller of cgroup v1")
    for host in lab.names:
        (lab.memory / host / "memory.limit_in_bytes").write_text(str(LIMIT_MIB << 20))
    yield
    for host in lab.names:
        (lab.memory / host / "memory.limit_in_bytes").write_text("-1")
        assert "oom_kill 0" in (lab.memory / host / "memory.oom_control").read_text(), host


@pytest.fixture
def folder(lab):
    path = lab.directory / f"full-{time.time_ns()}"
    path.mkdir()
    return path


@pytest.fixture
def start(limited, submit, folder):
    def start(*sbatch, flags=()):
        program = [str(PROGRAM), "graph", str(TASKS), str(TASK_MIB), "1000000"]
        command = [sys.executable, "-m", "taskgraph", "run", "--checkpoint", str(folder / "saved"), *flags, *program]
        env = {"TASKGRAPH_BACKUPS": "0", "PAUSE": "1", "SHUTDOWN": str(folder / "enough")}
        return submit(command, "--ntasks-per-node=2", "--no-kill", *sbatch, env=env)

    return start


def wait_for_checkpoint(lab, job, folder):
    """Wait until the job has gone on from a complete checkpoint."""
    job.wait_for_line("^epoch 0$")
    lab.wait_for(lambda: list(folder.glob("saved/large/*/manifest")), "a checkpoint", LIMIT_S)
    job.wait_for_line(f"^epoch {max(job.epochs()) + 1}$")


def wait_for_progress(job, after):
    """Wait for a line, and then for an epoch."""
    job.wait_for_line(rf"{after}(.|\n)*^epoch \d+$")


def assert_finishes_right(job, folder):
    job.wait_for_line(r"^epoch \d+$")
    (folder / "enough").touch()
    assert job.finish() == "COMPLETED" and job.epochs()[0] > 0, job.text()
    command = [sys.executable, PROGRAM, "plain", *map(str, (TASKS, TASK_MIB, job.epochs()[-1] + 1))]
    assert subprocess.run(command, capture_output=True, text=True, check=True, timeout=600).stdout in job.text()


@pytest.mark.timeout(900)
def test_it_survives_a_dead_rank_a_lost_host_and_the_time_limit(lab, start, folder):
    job = start("--nodes=3", "--time=60", "--signal=B:USR1@180", flags=["--spare-hosts", "1"])
    wait_for_checkpoint(lab, job, folder)

    kill(lab, "n2", ranks(lab, "n2", PROGRAM)[0])
    wait_for_progress(job, r"(init \d on n2(.|\n)*){3}")
    assert "launching it again" not in job.text(), job.text()

    # Slurm refuses to update a job once it has taken a node from it. The signal comes in about two minutes.
    shown = lab.admin(HEAD, "scontrol", "-o", "show", "job", job.number)
    minutes = int(re.search(r"RunTime=\d+:(\d+)", shown)[1]) + 6
    lab.admin(HEAD, "scontrol", "update", f"job={job.number}", f"TimeLimit={minutes}")

    lab.power_off("n2")
    wait_for_progress(job, r"init \d on n3")
    job.finish(2 * LIMIT_S)
    assert "the checkpoint is complete" in job.text() and job.epochs().count(0) == 1, job.text()
    assert job.text().count("snapshots do not fit into memory") == 1, job.text()

    again = start("--nodes=2", "--exclude=n2")
    assert_finishes_right(again, folder)
    assert again.epochs()[0] == job.epochs()[-1] + 1
    assert_nothing_left(lab, ["n1", "n3"])


def test_it_keeps_its_work_through_a_lost_host_without_a_spare_and_a_time_limit_without_a_signal(lab, start, folder):
    job = start("--nodes=2")
    wait_for_checkpoint(lab, job, folder)
    lab.power_off("n2")
    job.wait_for_line("the tasks need the memory of 2 hosts")
    job.wait_for_line("exiting with status 75")
    job.finish()

    short = start("--nodes=2", "--exclude=n2", "--time=1")
    short.finish()
    last = start("--nodes=2", "--exclude=n2")
    assert_finishes_right(last, folder)
    assert 0 < short.epochs()[0] < last.epochs()[0], (short.text(), last.text())
