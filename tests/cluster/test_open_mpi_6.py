"""Open MPI 6's launcher outlives a lost host. ``make open-mpi-6-test`` runs this."""

import shlex
import sys

import pytest
from batch import assert_nothing_left, kill, ranks
from test_own_script import EPOCHS, GRAPH, MISSING, MS, assert_no_work_lost, restarts, resume, script

from taskgraph.core.system.mpi_version import built_with

__all__ = ["script"]

pytestmark = pytest.mark.skipif(not str(built_with()).startswith("Open MPI 6"), reason="it needs Open MPI 6")

ULFM = "mpirun --with-ft ulfm --bind-to none -n 6"
SUPERVISED = f"{shlex.quote(sys.executable)} -m taskgraph run -n 6"


@pytest.mark.parametrize("launcher", [ULFM, SUPERVISED], ids=["--with-ft ulfm", "taskgraph run"])
@pytest.mark.parametrize("silently", [False, True], ids=["connections close", "it falls silent"])
def test_a_job_recovers_in_place_from_a_lost_host(lab, script, launcher, silently):
    job = script.submit(script.line(launcher), "--no-kill")
    job.wait_for_line("^epoch 20$")
    lab.power_off("n2", silently=silently)
    job.wait_for_line("^result 5")
    if silently and launcher == ULFM:  # mpirun waits for the lost host, as the manual says
        job.cancel()
        # It may wait on until Slurm kills it, and then no process of the job is left to remove its directory.
        lab.admin("n1", "sh", "-c", "rm -rf /tmp/ompi.[0-9]*")
    else:
        assert (job.finish(), restarts(lab, job)) == ("COMPLETED", 0), job.text()
    assert "with 4 ranks: this costs" in job.text() and "launching it again" not in job.text(), job.text()
    assert "If mpirun loses one" not in job.text() and MISSING not in job.text()
    assert_no_work_lost(job)
    assert_nothing_left(lab, ["n1", "n3"])


def test_plain_mpirun_survives_a_rank_and_fails_for_a_host_as_its_warning_says(lab, script):
    job = script.submit(script.line(arguments=(EPOCHS, MS)), "--no-requeue")
    job.wait_for_line("^epoch 10$")
    kill(lab, "n3", ranks(lab, "n3", GRAPH)[0])
    job.wait_for_line("^epoch 20$")
    lab.power_off("n2", silently=False)
    assert job.finish() != "COMPLETED", job.text()
    assert "it ends the job; to survive that, pass --with-ft ulfm" in job.text() and "return 0" not in job.text()
    lab.restore()
    resume(lab, script, job, script.line())
