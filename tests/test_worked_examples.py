"""The study and the implicit solver agree with plain NumPy programs that share no code with them."""

from __future__ import annotations

import numpy as np
import pytest

from tests.helpers import scripts
from tests.helpers.pages import ROOT, blocks
from tests.helpers.study import ARGUMENTS, assert_results_are_right

STUDY, IMPLICIT = ROOT / "examples" / "study.py", ROOT / "examples" / "implicit.py"
SHARES_CORES = {"OMPI_MCA_mpi_yield_when_idle": "1"}

SEND_EDGES = "        outs[0].put(self.stock[0])\n"
STOP_ONCE = """\
        import os, signal
        if (self.case.harvest, self.ctx.task_id, self.ctx.epoch) == (0.5, 0, 50) and not os.path.exists("stopped"):
            os.mknod("stopped")
            os.kill(os.getpid(), signal.SIGUSR1)
"""


def assert_study_is_right(done, directory):
    assert (done.status, "NOT PROTECTED" in done.stderr) == (0, False), done
    results = directory / "results"
    assert_results_are_right(results)
    assert done.stdout == (results / "summary.csv").read_text()


def test_the_study_is_right_in_one_process(tmp_path):
    assert_study_is_right(scripts.run(STUDY, *ARGUMENTS, ranks=None, cwd=tmp_path), tmp_path)


def test_the_study_is_right_after_a_kill_in_each_job_of_its_sweep(mpirun, tmp_path):
    env = SHARES_CORES | {"TASKGRAPH_FAULTS": "kill rank=0 epoch=150"}
    done = mpirun.run(STUDY, args=ARGUMENTS, ranks=3, env=env, cwd=tmp_path, timeout_s=240)
    assert "1 failure survived" in done.stderr, done
    assert_study_is_right(done, tmp_path)


@pytest.mark.parametrize(("ranks", "resume"), [(None, "auto"), pytest.param(2, "idempotent", marks=pytest.mark.soak)])
def test_the_same_command_finishes_a_stopped_study_without_repeating_its_finished_jobs(tmp_path, ranks, resume):
    script = tmp_path / "study.py"
    script.write_text(STUDY.read_text().replace(SEND_EDGES, STOP_ONCE + SEND_EDGES))
    first = scripts.run(script, *ARGUMENTS, ranks=ranks, env=SHARES_CORES, resume=resume)
    assert (first.status, (tmp_path / "results" / "summary.csv").exists()) == (75, False), first
    second = scripts.run(script, *ARGUMENTS, ranks=ranks, env=SHARES_CORES, resume=resume)
    assert second.stderr.count("returns the results") == 2, second
    assert second.stderr.count("the job goes on") == 1, second
    assert "starts from the beginning" not in second.stderr, second
    assert_study_is_right(second, tmp_path)


def assert_rod_is_right(done, directory):
    assert (done.status, "NOT PROTECTED" in done.stderr) == (0, False), done
    u, matrix = np.zeros(200), 11 * np.eye(200) - 5 * np.eye(200, k=1) - 5 * np.eye(200, k=-1)
    u[40:80] = 100
    for _ in range(10):
        u = np.linalg.solve(matrix, u)
    np.testing.assert_allclose(np.load(directory / "rod.npy"), u, rtol=0, atol=1e-9)
    labels = sorted(line.partition(":")[0] for line in done.stdout.splitlines())
    assert labels == ["highest temperature", *(f"step {step}" for step in range(10))]


def test_the_implicit_steps_agree_with_a_direct_solver_in_one_process(tmp_path):
    assert_rod_is_right(scripts.run(IMPLICIT, ranks=None, cwd=tmp_path), tmp_path)


def test_the_implicit_steps_agree_with_a_direct_solver_after_a_kill_within_a_solve(mpirun, tmp_path):
    env = SHARES_CORES | {"TASKGRAPH_FAULTS": "kill rank=0 epoch=300"}
    done = mpirun.run(IMPLICIT, ranks=2, env=env, cwd=tmp_path, timeout_s=240)
    assert "1 failure survived" in done.stderr, done
    assert_rod_is_right(done, tmp_path)


def test_the_guide_gets_the_same_temperature_with_two_nested_loops(tmp_path):
    session, program = (block.code for block in blocks(ROOT / "docs" / "graphs" / "inner-solver.md"))
    (tmp_path / "rod.py").write_text(program)
    done = scripts.run(tmp_path / "rod.py", ranks=None)
    assert done.stdout.splitlines() == session.splitlines()[-1:], done
