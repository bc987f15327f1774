"""An answer of Slurm may be blank, late or refused. tests/cluster has the real Slurm."""

import fnmatch
import os

import pytest

from taskgraph.core.rank.sweeper.step import SweeperSpec, run_step
from taskgraph.core.system import slurm
from taskgraph.core.system.mpi_version import Mpi
from taskgraph.core.system.processes import Process
from taskgraph.errors import UsageError

JOB = {"SLURM_JOB_ID": "42"}


@pytest.fixture(params=["exit 1", "exit 0"], ids=["refused", "blank"])
def without_answer(request, tmp_path):
    (tmp_path / "scontrol").write_text(f"#!/bin/sh\n{request.param}\n")
    (tmp_path / "scontrol").chmod(0o755)
    return JOB | {"PATH": f"{tmp_path}:{os.defpath}", "SLURMD_NODENAME": "n1", "ENVIRONMENT": "BATCH"}


@pytest.mark.parametrize(
    ("errors", "output", "file"),
    [
        ("", "/my runs/slurm-42.out", "/my runs/slurm-42.out"),
        ("/run[1]/%N.%5j.err", "/out", "/run[1]/n1.00042.err"),
        ("/100%%/%J", "/out", "/100%/42.batch"),
    ],
)
def test_the_error_file_is_found_although_slurm_leaves_it_blank_or_unexpanded(errors, output, file):
    pattern = slurm.error_file(f"JobId=42\n   StdErr={errors}\n   StdIn=/dev/null\n   StdOut={output}\n", JOB)
    assert fnmatch.filter([file, file.replace("42", "43"), "/out"], pattern) == [file]


def test_no_answer_does_not_mean_that_the_job_is_ending(without_answer):
    with pytest.raises(UsageError):
        slurm.is_ending(without_answer)


def test_no_answer_leaves_the_known_time_limit_in_force(without_answer):
    assert 0 < slurm.seconds_left(without_answer, known_s=600) <= 600


def test_a_setting_comes_from_the_file(without_answer, tmp_path):
    (tmp_path / "slurm.conf").write_text("killwait = 120  # for large jobs\n#KillWait=5\n")
    assert slurm.kill_wait_s(without_answer | {"SLURM_CONF": str(tmp_path / "slurm.conf")}) == 120


def test_a_site_that_refuses_the_options_of_the_sweepers_step_gets_a_warning(tmp_path, monkeypatch, capfd):
    (tmp_path / "srun").write_text("#!/bin/sh\necho 'srun: error: --mem is not supported'; exit 1\n")
    (tmp_path / "srun").chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("SLURM_JOB_ID", "7")
    run_step(SweeperSpec(launch_id="launch", hosts=("n1",), starter=Process.current()))
    assert "cannot start its own Slurm step (srun: error: --mem is not supported)" in capfd.readouterr().err


@pytest.mark.parametrize(("default", "option"), [("none", "--mpi=pmi2"), ("cray_shasta", "--mpi=cray_shasta")])
def test_the_ranks_are_connected_though_an_interactive_step_has_turned_that_off(tmp_path, default, option):
    (tmp_path / "scontrol").write_text(f"#!/bin/sh\necho 'MpiDefault = {default}'\n")
    (tmp_path / "scontrol").chmod(0o755)
    assert slurm.mpi_option(Mpi("MPICH", "4.2"), {"PATH": str(tmp_path), "SLURM_MPI_TYPE": "none"}) == [option]
