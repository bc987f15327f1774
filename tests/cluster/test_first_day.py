"""The first day on a site with modules: the tutorial's study and the doctor, as the manual has them."""

import re
import subprocess

import pytest
from batch import assert_nothing_left, kill, pids
from lab import ROOT
from user import RANK, SITE

MPIS = {
    "open-mpi-4": "Open MPI 4.1",
    "open-mpi-5": "Open MPI 5",
    "mpich": "MPICH",
    "intel-mpi": "Intel MPI",
    "srun": "MPICH",
}
WEIGHTS = "[0.986635 1.964232 2.945103 3.932194]"

pytestmark = pytest.mark.skipif(SITE.name not in MPIS, reason="targets such as `make intel-mpi-site-test` set SITE")


def test_the_study_survives_a_killed_rank_and_its_time_limit(user):
    user.runs_study("n2", "with 5 ranks: this costs" if SITE.name == "open-mpi-5" else "relaunch 1 goes on at epoch")


def test_the_doctor_finds_nothing_wrong(lab, user):
    said = user.types("salloc --quiet -N 3 --ntasks-per-node 2 taskgraph doctor --checkpoint saved")
    print(said)
    assert re.match(rf"MPI +{MPIS[SITE.name]}.*the test job survived a killed rank", said)
    assert "3 of 3 hosts see it" in said and "remedy" not in said
    assert_nothing_left(lab, lab.names)


@pytest.mark.skipif(SITE.name == "open-mpi-5", reason="its plain mpirun survives")
def test_under_the_plain_launcher_the_advice_is_a_command_that_works_here(user):
    launcher = "srun --mpi=pmi2" if SITE.name == "srun" else "mpirun"
    (user.directory / "descent.py").write_text((ROOT / "examples/descent.py").read_text())
    said = user.types(f"sbatch --wait --ntasks=2 --wrap '{launcher} python descent.py' && cat *.out")
    assert "to survive that, start it with: taskgraph run -n 2 descent.py\n" in said and WEIGHTS in said


@pytest.mark.skipif(
    SITE.name not in ("mpich", "intel-mpi"), reason="only Hydra ignores a rank that has not started MPI"
)
@pytest.mark.parametrize(("failure", "status"), [("exit(3)", 3), ("os.kill(os.getpid(), 9)", 0)])
def test_no_rank_waits_for_one_that_has_failed_before_the_job(lab, user, failure, status):
    once = f"import os\nif os.environ['PMI_RANK'] == '1' and os.system('mkdir failed') == 0: {failure}\njob = "
    (user.directory / "descent.py").write_text((ROOT / "examples/descent.py").read_text().replace("job = ", once))
    said = lab.run("n1", *user.shell("taskgraph run -n 2 descent.py 2>&1 || echo status $?"), timeout_s=120)
    assert ("status 3\n" if status else WEIGHTS) in said


@pytest.mark.skipif(SITE.name == "srun", reason="Slurm ends the ranks together with the batch script")
def test_no_rank_outlives_taskgraph_run(lab, user):
    (user.directory / "slow spin-up").touch()
    with subprocess.Popen(lab.command("n1", user.shell("exec taskgraph run -n 2 study.py > run.out 2>&1"))):
        user.waits_for("^spin-up 110$")
        kill(lab, "n1", *pids(lab, "n1", "bin/taskgraph run"))
    lab.wait_for(lambda: not pids(lab, "n1", RANK), "the ranks end")
    assert "spin-up 999" not in user.output()
