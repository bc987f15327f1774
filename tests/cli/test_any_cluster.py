"""Fast networks, files that vanish, and ``taskgraph doctor``, on one machine with real MPI."""

import json
import os
import re
import shutil
import subprocess
import sys

import pytest
from click.testing import CliRunner

from taskgraph.cli.main import main
from taskgraph.core.system.mpi_version import Mpi
from taskgraph.core.system.network import Device, avoid_uct, fast_devices
from taskgraph.core.system.waiter.obstacles import survival_of
from taskgraph.launch.mpirun import Launcher
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.testing import spmd
from tests.helpers.supervised import LIMIT_S, RING, results, supervised


def undisturbed():
    return results(spmd.run(RING, ranks=1, args=[3, 60, 0]).stdout)


def test_devices_count_if_a_port_is_active(tmp_path):
    for name, state, layer in [
        ("hfi1_0", "4: ACTIVE", "InfiniBand"),
        ("mlx5_1", "1: DOWN", "InfiniBand"),
        ("mlx5_2", "4: ACTIVE", "Ethernet"),
        ("rxe0", "4: ACTIVE", "Ethernet"),
    ]:
        (port := tmp_path / "infiniband" / name / "ports" / "1").mkdir(parents=True)
        (port / "state").write_text(f"{state}\n")
        (port / "link_layer").write_text(f"{layer}\n")
    (tmp_path / "cxi" / "cxi0").mkdir(parents=True)
    assert list(map(str, fast_devices(tmp_path))) == ["Slingshot (cxi0)", "Omni-Path (hfi1_0)", "RoCE (mlx5_2)"]


@pytest.fixture
def infiniband(monkeypatch):
    monkeypatch.setattr("taskgraph.core.system.network.fast_devices", lambda: [Device("mlx5_0", "InfiniBand")])


def test_plain_mpirun_leaves_a_fast_network_to_the_settings_of_the_site(infiniband):
    obstacle = survival_of({"OMPI_COMM_WORLD_SIZE": "4", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}, ["python"])
    assert "TCP instead of InfiniBand (mlx5_0)" in obstacle[0]


def test_a_script_that_has_started_mpi_is_not_sent_to_ulfm_if_the_site_rules_that_out(monkeypatch):
    monkeypatch.setattr("taskgraph.core.system.waiter.obstacles.is_mpi_started", lambda: True)
    here = {"OMPI_COMM_WORLD_SIZE": "2", "OMPI_COMM_WORLD_LOCAL_SIZE": "2"}
    assert survival_of(here, ["python"]).allows_ulfm
    assert not survival_of(here | {"OMPI_MCA_pml": "ucx"}, ["python"]).allows_ulfm


def test_an_open_mpi_5_that_was_built_without_ulfm_relaunches(tmp_path):
    (tmp_path / "share/openmpi/amca-param-sets").mkdir(parents=True)
    launch = Launch(program=["p"], environ={}, ranks=2)
    launch.launcher = Launcher(str(tmp_path / "bin/mpirun"), Mpi("Open MPI", "5.0.8"))
    assert "--with-ft" not in launch.command(launch.first).line and "without ULFM" in launch.why_relaunched


@pytest.mark.parametrize(("given", "chosen"), [("", "^ofi,usnic,uct"), ("^sm", "^sm,uct"), ("self,uct", "self,uct")])
def test_ulfm_gets_uct_only_if_the_user_selects_it(infiniband, given, chosen):
    avoid_uct(environ := {"OMPI_MCA_btl": given})
    assert environ == {"OMPI_MCA_btl": chosen}


def test_ulfm_on_a_network_that_it_cannot_use_is_refused():
    done = CliRunner().invoke(main, ["run", "--ulfm", "--mca", "pml", "ucx", "d.py"])
    assert done.exit_code and "--ulfm does not work with pml ucx" in done.output


@pytest.mark.soak
def test_under_mpirun_that_is_said_although_the_rank_that_says_it_is_late(tmp_path):
    (program := tmp_path / "late.py").write_text(
        "import os, time, taskgraph as tg\n"
        "time.sleep(3 * (os.environ['OMPI_COMM_WORLD_RANK'] == '0'))\n"
        "def nothing(comm): pass\ntg.run(nothing)\n"
    )
    done = spmd.run(program, ranks=2, ulfm=True, flags=["--mca", "pml", "ucx"])
    assert done.status and "--with-ft ulfm does not work with pml ucx" in done.stderr, done


@pytest.mark.soak
def test_a_job_whose_files_are_removed_at_a_logout_says_so_and_goes_on_from_its_checkpoint(tmp_path):
    (files := tmp_path / "files").mkdir()
    env = {"TASKGRAPH_DIRECTORY": str(files), "TASKGRAPH_CHECKPOINT": str(tmp_path), "TASKGRAPH_CHECKPOINT_EVERY": "5"}
    with supervised([3, 60, 60], ranks=2, env=env) as job:
        job.wait_for_line("epoch 20$")
        (of_user,) = files.iterdir()
        shutil.rmtree(of_user, ignore_errors=True)
        done = job.finish(LIMIT_S)
    assert done.status == 0 and results(done.stdout) == undisturbed(), done
    assert f"the files of the job in {files} on host" in done.stderr and "from checkpoint" in done.stderr, done
    assert not list(files.iterdir())


def test_a_directory_that_does_not_exist_is_named():
    done = CliRunner().invoke(main, ["run", "d.py"], env={"TASKGRAPH_DIRECTORY": "/no/such"})
    assert done.exit_code and "TASKGRAPH_DIRECTORY='/no/such' is not the absolute path of a directory" in done.output


def test_the_doctor_tries_this_machine(tmp_path):
    command = [sys.executable, "-m", "taskgraph", "doctor", "--json", "--checkpoint", tmp_path]
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S, env=os.environ)
    assert done.returncode == 0, done
    summaries = {subject: one["summary"] for subject, one in json.loads(done.stdout)["findings"].items()}
    assert list(summaries) == ["MPI", "hosts", "network", "memory", "etcd", "checkpoints"]
    assert "survived a killed rank" in summaries["MPI"] and summaries["network"].startswith("shared memory within")
    assert re.search(r"channel over that of mpi4py: [\d.]+ for 8 B.* and [\d.]+ for 4.*MiB$", summaries["network"])
    assert summaries["checkpoints"].endswith("1 of 1 hosts see it") and not list(tmp_path.iterdir())
