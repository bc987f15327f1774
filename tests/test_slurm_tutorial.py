"""The study and the batch script of the Slurm tutorial do what it says.

The ranks are real, and a shell script stands in for ``scontrol``. ``make cluster-test`` uses the real Slurm.
"""

from __future__ import annotations

import os
import re
import runpy
import shlex
import signal
import socket
import sys
import tempfile
import uuid
from pathlib import Path

import pytest

from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER
from taskgraph.testing.spmd import RunningJob
from tests.helpers.pages import ROOT
from tests.helpers.scripts import LIMIT_S
from tests.helpers.tutorial_study import BATCH_SCRIPT, STUDY, assert_results_are_those_of_numpy

SCONTROL = """\
#!/bin/sh
cd {directory}
case "$*" in
    "requeue Incomplete "*) grep -q RUNNING state && echo "$3" >> requeued; true;;
    requeue*) echo "$2" >> requeued;;
    *"show node"*) echo NodeName={host} NodeAddr=127.0.0.1;;
    *"show job"*) echo JobState=$(cat state) Reason=None Requeue=1 BatchHost={host} NodeList={host};;
esac
"""


class BatchJob:
    """Job 40, which has two tasks on this host."""

    def __init__(self, directory, slurmd_port):
        self._directory, self._slurm = directory, directory / "slurm"
        (directory / "study.py").write_text(STUDY)
        (directory / "study.sh").write_text(BATCH_SCRIPT)
        self._slurm.mkdir()
        scontrol = SCONTROL.format(directory=shlex.quote(str(self._slurm)), host=socket.gethostname())
        (self._slurm / "scontrol").write_text(scontrol)
        (self._slurm / "scontrol").chmod(0o755)
        (self._slurm / "slurm.conf").write_text(f"SlurmdPort={slurmd_port}\n")
        (self._slurm / "requeued").touch()

    @property
    def requeued(self):
        return (self._slurm / "requeued").read_text().split()

    def start(self, **variables):
        (self._slurm / "state").write_text("RUNNING")
        home = Path(tempfile.mkdtemp(prefix="batch-"))
        (home / "tmp").mkdir()
        env = mpirun.environment(os.environ, home / "tmp") | {
            MARKER: uuid.uuid4().hex,
            "PATH": os.pathsep.join([str(self._slurm), str(Path(sys.executable).parent), os.environ["PATH"]]),
            "SLURM_CONF": str(self._slurm / "slurm.conf"),
            "SLURM_JOB_ID": "40",
            "SLURM_JOB_NODELIST": socket.gethostname(),
            "SLURM_TASKS_PER_NODE": "2",
            "SLURM_RESTART_COUNT": str(len(self.requeued)),
            "TASKGRAPH_SWEEPERS": "0",  # they would call srun, if the machine has one
            "PRTE_MCA_rmaps_default_mapping_policy": ":oversubscribe",
            "OMPI_MCA_mpi_yield_when_idle": "1",
            "TORCHINDUCTOR_CACHE_DIR": str(self._directory),
            **variables,
        }
        return RunningJob(["bash", "study.sh"], env, home, self._directory)

    def run(self, **variables):
        with self.start(**variables) as job:
            return job.finish(LIMIT_S)

    def run_until_signal(self, name, number, state):
        """Send a signal to the batch script during one job of the study, as Slurm would."""
        (slow := self._directory / f"slow {name}").touch()
        with self.start() as job:
            job.wait_for_line(f"^{name} 100$", LIMIT_S)
            (self._slurm / "state").write_text(state)
            job.kill(number)
            done = job.finish(LIMIT_S)
        slow.unlink()
        return done


@pytest.fixture
def batch_job(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as slurmd:
        yield BatchJob(tmp_path, slurmd.getsockname()[1])


def test_at_its_time_limit_the_study_is_requeued_and_then_finishes_where_it_was(batch_job, tmp_path):
    first = batch_job.run_until_signal("harvest-0.5", signal.SIGUSR1, "RUNNING")
    assert (first.status, batch_job.requeued) == (75, ["40"]), first
    assert not (tmp_path / "results/summary.txt").exists()

    second = batch_job.run()
    assert (second.status, batch_job.requeued) == (0, ["40"]), second
    name, epoch = second.stdout.split()[:2]
    assert name == "harvest-0.5" and int(epoch) >= 100, second
    assert_results_are_those_of_numpy(tmp_path / "results")

    third = batch_job.run()  # the study has ended, so this submission computes
    assert third.status == 0 and third.stdout.count(" 0\n") == 4, third
    assert_results_are_those_of_numpy(tmp_path / "results")


def test_after_scancel_or_an_exception_the_study_is_not_requeued_and_can_be_submitted_again(batch_job, tmp_path):
    cancelled = batch_job.run_until_signal("spin-up", signal.SIGTERM, "COMPLETING")
    assert (cancelled.status, batch_job.requeued) == (75, []), cancelled

    (bug := tmp_path / "broken harvest-0.2").touch()
    failed = batch_job.run()
    assert (failed.status, batch_job.requeued) == (1, []) and "a bug in the model" in failed.stderr, failed
    assert "spin-up 0\n" not in failed.stdout, failed

    assert "TASKGRAPH_RESUME=require" in failed.stderr, failed

    bug.unlink()
    done = batch_job.run(TASKGRAPH_RESUME="require")
    assert done.status == 0 and "spin-up" not in done.stdout and "harvest-0.2 0\n" not in done.stdout, done
    assert_results_are_those_of_numpy(tmp_path / "results")


@pytest.mark.parametrize("kind", ["steps", "run", "pool", pytest.param("trainer", marks=pytest.mark.torch)])
def test_each_other_kind_of_program_finishes_under_the_same_script_and_a_new_submission_computes(
    batch_job, tmp_path, kind
):
    programs = ROOT / "tests/programs/batch"
    source = (programs / f"as_{kind}.py").read_text().replace("plain.arguments()", "40, 0.05, 1000")
    (tmp_path / "study.py").write_text(source)
    plain = (programs / "plain.py").read_text().replace("CELLS = 6", "CELLS = 2")
    # The first job slows down after epoch 10, so that it is still running when the signal arrives on a busy machine.
    plain = plain.replace("sleep(seconds)", "sleep(0.5 if epoch > 10 and os.path.exists('slow') else seconds)")
    (tmp_path / "plain.py").write_text(plain.replace("import sys", "import os\nimport sys"))
    (slow := tmp_path / "slow").touch()
    expected = runpy.run_path(str(tmp_path / "plain.py"))["results"](40)

    with batch_job.start(TASKGRAPH_CHECKPOINT="saved") as job:
        job.wait_for_line("^epoch 10$", LIMIT_S)
        job.kill(signal.SIGUSR1)
        first = job.finish(LIMIT_S)
    slow.unlink()
    assert (first.status, batch_job.requeued) == (75, ["40"]), first
    second, third = batch_job.run(TASKGRAPH_CHECKPOINT="saved"), batch_job.run(TASKGRAPH_CHECKPOINT="saved")
    assert (second.status, "epoch 5\n" in second.stdout) == (0, False), second
    assert (third.status, "epoch 5\n" in third.stdout) == (0, True), third
    resumed, undisturbed = (frozenset(re.findall("result.*", done.stdout)) for done in (second, third))
    assert resumed == undisturbed != frozenset() and (kind == "trainer" or resumed == expected)
