"""A script with `tg.steps` on three hosts under Slurm ends with the bits that it has without failures."""

from __future__ import annotations

import sys
import time

import pytest
from batch import LIMIT_S, RING, assert_nothing_left, pids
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
        (lambda lab, job: lab.run(HEAD, "scancel", "--signal=USR1", "--batch", job.number), "requeuing Slurm job"),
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


def test_the_check_runs_on_all_hosts_and_undoes_their_files(lab, submit):
    folder = lab.directory / f"checked-{time.time_ns()}"
    folder.mkdir()
    (folder / "script.py").write_text(
        "import os\nimport numpy as np\nfrom mpi4py import MPI\nimport taskgraph as tg\n"
        "u = np.zeros(9)\n"
        "for step in tg.steps(25):\n"
        "    u += MPI.COMM_WORLD.allreduce(step)\n"
        "    with open(f'log.{os.uname().nodename}', 'a') as log:\n"
        "        print(step, file=log)\n"
    )
    command = [sys.executable, "-m", "taskgraph", "run", "--check", "--checkpoint", "saved", "script.py"]
    job = submit(command, "--nodes=2", "--ntasks-per-node=1", f"--chdir={folder}")
    assert job.finish() == "COMPLETED" and "taskgraph: verified" in job.text(), job.text()
    assert [path.read_text().split() for path in folder.glob("log.*")] == [list(map(str, range(25)))] * 2
    assert list(folder.glob(".taskgraph-outputs/*check*")) == []
    assert_nothing_left(lab, ["n1", "n2"])


def test_an_array_of_a_generated_script_is_a_chain_whose_last_link_finds_the_job_finished(lab, expected):
    script, out, place = (lab.directory / f"chain.{suffix}" for suffix in ("sh", "txt", "saved"))
    options = ["--hosts", "3", "--checkpoint", place, f"--directive=--output={out}", PROGRAM, "30"]
    text = lab.run(HEAD, sys.executable, "-m", "taskgraph", "slurm", "script", *options)
    script.write_text(text.replace("run --requeue", "run"))
    job = lab.submit(script, "--array=1-3%1", env={"TASKGRAPH_ARRAY": "chain"})
    lab.wait_for(lambda: out.exists() and "step 60" in out.read_text(), "the first task computes", LIMIT_S)
    (supervisor,) = pids(lab, "n1", "taskgraph run")
    lab.run("n1", "kill", "-USR1", supervisor)  # scancel --signal fails while other tasks of the array are pending
    lab.wait_for(lambda: not lab.admin(HEAD, "squeue", "--noheader").strip(), "the array has ended", LIMIT_S)
    lines = out.read_text().splitlines()
    assert lines.count("step 0") == 1 and expected <= set(lines), lines
    assert "has finished" in lines[-1], lines
    assert "JobState=COMPLETED" in lab.admin(HEAD, "scontrol", "-o", "show", "job", f"{job}_3")
