"""A pool in a batch job."""

from __future__ import annotations

import sys
from collections.abc import Callable
from pathlib import Path

from batch import Batch, assert_nothing_left
from lab import HEAD, ROOT, Lab

from tests.helpers.pooled import alone, reuse_in

DRAWS = ROOT / "tests" / "programs" / "pool_draws.py"
MAPS, CALLS = 36, 6


def test_a_pool_loses_a_host_and_meets_the_time_limit(lab: Lab, submit: Callable[..., Batch], tmp_path: Path):
    command = [sys.executable, "-m", "taskgraph", "run", "--requeue", str(DRAWS), str(MAPS), str(CALLS), "1"]
    hosts = "--nodes=3", "--ntasks-per-node=1", "--no-kill", "--requeue"
    job = submit(
        command, *hosts, "--time=10", "--signal=B:USR1@15", env={"TASKGRAPH_CHECKPOINT": f"{lab.directory}/pool"}
    )
    job.wait_for_line("^map 1$")
    lab.power_off("n3")
    job.wait_for_line("the pool continues on 2 ranks|starts main again, with its")
    job.wait_for_line("^map 4$")
    lab.admin(HEAD, "scontrol", "update", f"jobid={job.number}", "endtime=now+60")
    job.wait_for_line("requeuing Slurm job")
    lab.wait_for(lambda: lab.state(job.number) != "RUNNING", "the job is queued again")
    lab.admin(HEAD, "scontrol", "update", f"jobid={job.number}", "timelimit=10")
    lab.boot("n3")

    assert job.finish() == "COMPLETED", job.text()
    assert alone(tmp_path, DRAWS, MAPS, CALLS, 0).stdout.splitlines()[-1] in job.text()
    reused, recorded = reuse_in(job.text().partition("requeuing Slurm job")[2])
    assert reused == recorded >= 5 * CALLS, job.text()
    assert_nothing_left(lab, lab.names)
