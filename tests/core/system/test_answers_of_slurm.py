"""An answer of Slurm may be blank, late or refused. tests/cluster has the real Slurm."""

import fnmatch
import os

import pytest

from taskgraph.core.rank.sweeper.missing_result import MissingResult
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


def test_a_malformed_list_of_hosts_is_refused():
    with pytest.raises(UsageError, match="list of hosts cannot be read"):
        slurm.allocation(JOB | {"SLURM_JOB_NODELIST": "n[a-b]"})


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


def test_the_deputy_is_on_the_second_host_however_slurm_numbers_the_sweepers():
    spec = SweeperSpec(launch_id="launch", hosts=("n1", "n2", "n3"), starter=Process.current())
    sweepers = [
        MissingResult(spec, {"ENVIRONMENT": "BATCH", "SLURMD_NODENAME": host, "SLURM_PROCID": task})
        for host, task in zip(spec.hosts, "120", strict=True)
    ]
    assert [(one.is_leader, one.is_deputy) for one in sweepers] == [(True, False), (True, True), (False, False)]


REQUEUING = """#!/bin/sh
cd "$(dirname "$0")"
requeue() { echo JobState=COMPLETING Reason=BeginTime Restarts=1 > state; echo "$1" >> requeued; }
case "$*" in
    "requeue Incomplete "*) if grep -q RUNNING state; then requeue "$3"; fi;;
    requeue*) requeue "$2";;
    *) cat state;;
esac
"""


@pytest.mark.parametrize(
    ("state", "is_queued", "requeued"),
    [
        pytest.param("RUNNING Reason=None Restarts=0", True, ["42"], id="running"),
        pytest.param("COMPLETING Reason=None Restarts=0", False, [], id="cancelled"),
        pytest.param("COMPLETING Reason=TimeLimit Restarts=0", True, ["42"], id="at its time limit"),
        pytest.param("COMPLETING Reason=BeginTime Restarts=1", True, [], id="requeued by Slurm"),
    ],
)
def test_a_requeue_does_not_undo_a_scancel_that_has_come_just_before_it(tmp_path, state, is_queued, requeued):
    (tmp_path / "scontrol").write_text(REQUEUING)
    (tmp_path / "scontrol").chmod(0o755)
    (tmp_path / "state").write_text(f"JobState={state}\n")
    (tmp_path / "requeued").touch()
    assert slurm.requeue("42", JOB | {"PATH": f"{tmp_path}:{os.defpath}"}) is is_queued
    assert (tmp_path / "requeued").read_text().split() == requeued
