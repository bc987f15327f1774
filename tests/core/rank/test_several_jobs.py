"""A program that starts several jobs: each survives, and the exit status is that of the program."""

from __future__ import annotations

import os
import re
import signal
from pathlib import Path

import pytest

from tests.helpers.supervised import LIMIT_S, kill_launcher, supervised

PROGRAM = Path(__file__).parents[2] / "programs" / "several.py"
RESULTS = ["loop 760", "graph 20000", "loop 1520"]


def results(stdout: str) -> list[str]:
    return re.findall(r"result (\w+ \d+)", stdout)


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["", "kill rank=1 epoch=12"])
def test_jobs_that_follow_each_other_run_on_the_ranks_that_are_left(mpirun, fault):
    done = mpirun.run(PROGRAM, ranks=4, ulfm=True, args=[0, ""], env={"TASKGRAPH_FAULTS": fault} if fault else {})
    assert done.status == 0, done
    assert results(done.stdout) == RESULTS
    assert done.stderr.count("1 failure survived") == 3 * bool(fault)  # each job has a rank 1


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["", "kill rank=1 epoch=12"])
def test_under_a_supervisor_each_job_has_its_own_snapshots(fault):
    with supervised([0, ""], program=PROGRAM, env={"TASKGRAPH_FAULTS": fault} if fault else {}) as job:
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert results(done.stdout) == RESULTS


@pytest.mark.soak
@pytest.mark.parametrize("keeps", [False, True], ids=["", "with checkpoints"])
def test_when_the_launcher_is_killed_in_a_later_job_that_job_resumes(tmp_path, keeps):
    env = {"TASKGRAPH_NAME": "all", "TASKGRAPH_CHECKPOINT": str(tmp_path)} if keeps else {}
    with supervised([0.05, ""], program=PROGRAM, env=env) as job:
        job.wait_for_line("result graph")
        kill_launcher(job)
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert results(done.stdout) == [*RESULTS[:2], *RESULTS]


@pytest.mark.soak
def test_when_the_launcher_is_killed_after_the_jobs_the_program_runs_again():
    with supervised([0, "waits"], program=PROGRAM) as job:
        job.wait_for_line("all jobs are done")
        kill_launcher(job)
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert "before the program had finished: launching it again" in done.stderr
    assert results(done.stdout) == 2 * RESULTS
    assert "the program is done" in done.stdout  # it may run for longer than a launcher may hang


@pytest.mark.soak
def test_when_the_process_with_the_result_is_killed_after_the_jobs_the_program_runs_again():
    with supervised([0, "waits"], program=PROGRAM) as job:
        job.wait_for_line("says the process with the result")
        os.kill(job.ranks()[0], signal.SIGKILL)
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert "a rank was killed before the program had finished: launching it again" in done.stderr
    assert results(done.stdout) == 2 * RESULTS


@pytest.mark.soak
def test_a_program_that_exits_at_once_after_the_jobs_does_not_run_again():
    with supervised([0, "exits at once"], program=PROGRAM) as job:
        done = job.finish(LIMIT_S)
    assert done.status == 0, done
    assert results(done.stdout) == RESULTS


@pytest.mark.soak
@pytest.mark.parametrize("fault", ["", "kill rank=1 epoch=12"])
@pytest.mark.parametrize(("end", "status"), [("fails", 5), ("raises", 1), ("raises SystemExit", 6)])
def test_the_status_of_the_program_is_not_lost(mpirun, fault, end, status):
    env = {"TASKGRAPH_FAULTS": fault} if fault else {}
    assert mpirun.run(PROGRAM, ranks=4, ulfm=True, args=[0, end], env=env).status == status
    with supervised([0, end], program=PROGRAM, env=env) as job:
        assert job.finish(LIMIT_S).status == status


SWEEP = """
import os, sys, time, numpy as np, taskgraph as tg

class Fit(tg.Task):
    def init(self, framework):
        self.rate, self.w = rate, framework.protect("w", np.array(0))

    def set_epoch(self, ctx, epoch):
        if (rate, epoch, ctx.task_id) == (2, 5, 0) and not os.path.exists("killed"):
            os.mkdir("killed")
            os.kill(os.getppid(), 9)  # the launcher
            time.sleep(60)
        ctx.compose(lambda ins, outs: self.w.__iadd__(self.rate))

    def exit(self):
        return int(self.w)

os.chdir(sys.argv[1])
for rate in [rate for rate in (1, 2, 3) if not os.path.exists(str(rate))]:
    job = tg.Job("fit", num_tasks=2, epochs=10)
    job.set_task_builder(lambda task_id: Fit())
    if job.start() == 0 and job.is_main:
        os.mkdir(str(rate))
        print("result fit", job.results[0], flush=True)
"""


@pytest.mark.soak
def test_a_relaunched_sweep_that_skips_its_finished_trials_gives_none_the_snapshots_of_another(tmp_path):
    (program := tmp_path / "sweep.py").write_text(SWEEP)
    with supervised([tmp_path], ranks=2, program=program) as job:
        done = job.finish(LIMIT_S)
    assert (done.status, results(done.stdout)) == (0, ["fit 10", "fit 20", "fit 30"]), done
    assert "launching it again" in done.stderr
