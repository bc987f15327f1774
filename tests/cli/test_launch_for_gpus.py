"""Launches on large nodes, in containers and in place of torchrun."""

from __future__ import annotations

import os
import shlex
import socket
import subprocess
import sys

import pytest
from click.testing import CliRunner

from taskgraph.cli.main import main
from taskgraph.core.system import slurm
from taskgraph.core.system.launcher import warn_of_lone_tasks
from taskgraph.core.system.mpi_version import Mpi, identify
from taskgraph.core.system.thread_variables import count_of_environment
from taskgraph.launch.mpirun import srun_line
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.launch.torchrun import as_under_torchrun

IN_CONTAINER = {"PATH": os.path.dirname(sys.executable), "SLURM_JOB_ID": "7", "SLURM_JOB_NODELIST": "gpu07"}


def variables(rank, ranks_of, options=()):
    of_rank = {"PMI_RANK": str(rank), "PMI_SIZE": "5", "MPI_LOCALRANKID": "1", "MPI_LOCALNRANKS": "2"}
    command = as_under_torchrun(["/usr/bin/env"], ranks_of, options, 9, {})
    environ = of_rank | {"TASKGRAPH_SUPERVISED": "3+/5:0123456789abc:/dev/shm/a"}
    lines = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60, check=True).stdout
    return dict(line.split("=", 1) for line in lines.splitlines())


def test_the_master_port_is_none_that_the_kernel_may_give_to_a_connection(monkeypatch):
    monkeypatch.setattr("taskgraph.launch.torchrun._ephemeral_ports", lambda: range(24_000, 61_000))
    assert 1024 <= int(variables(0, {"a": 1})["MASTER_PORT"]) < 24_000


def test_a_rank_has_the_variables_of_torchrun():
    wanted = {
        "RANK": "3", "WORLD_SIZE": "5", "LOCAL_RANK": "1", "LOCAL_WORLD_SIZE": "2", "MASTER_ADDR": "a",
        "GROUP_RANK": "1", "GROUP_WORLD_SIZE": "3", "ROLE_NAME": "default", "ROLE_RANK": "3", "ROLE_WORLD_SIZE": "5",
        "TORCHELASTIC_RUN_ID": "0123456789abc", "TORCHELASTIC_RESTART_COUNT": "3", "TORCHELASTIC_MAX_RESTARTS": "9",
    }  # fmt: skip
    found = variables(3, {"me@a": 2, "b": 2, "c": 1})
    assert wanted.items() <= found.items()
    assert "TORCHELASTIC_USE_AGENT_STORE" not in found  # rank 0 has to start the store
    assert variables(3, {"a": 2, "b": 2, "c": 1}, ["--map-by", "node"])["GROUP_RANK"] == "0"
    assert variables(3, {"localhost": 4, "b": 1})["MASTER_ADDR"] == socket.gethostname()


def test_under_srun_each_host_has_its_own_number_of_ranks_and_cyclic_sockets_move_none():
    command = as_under_torchrun(["/usr/bin/env"], {"a": 4, "b": 4, "c": 2, "d": 3}, ["-m", "block:cyclic"], 9, {})
    found = []
    for host, rank in enumerate([1, 4, 9, 12]):
        environ = {"SLURM_STEP_TASKS_PER_NODE": "4(x2),2,3", "SLURM_NODEID": str(host), "SLURM_PROCID": str(rank)}
        lines = subprocess.run(command, env=environ, capture_output=True, text=True, timeout=60, check=True).stdout
        of_rank = dict(line.split("=", 1) for line in lines.splitlines())
        found.append((of_rank["GROUP_RANK"], of_rank["LOCAL_WORLD_SIZE"]))
    assert found == [("0", "4"), ("1", "4"), ("2", "2"), ("3", "3")]


def test_srun_gets_the_host_of_each_rank_if_their_order_matters_and_the_user_has_chosen_none():
    def words(*options):
        return srun_line("srun", {"b": 2, "a": 2}, None, options, ["train"], in_order=True)

    assert {"--distribution=arbitrary", "--nodelist=b,b,a,a"} <= set(words())
    assert words("-m", "block:cyclic")[-2] == "--distribution=arbitrary"
    assert "--distribution=arbitrary" not in words("--distribution=cyclic")


@pytest.mark.parametrize(
    ("default", "version", "options"),
    [
        ("pmi2", "5.0.8", ["--mpi=pmix"]),
        ("pmix_v4", "5.0.8", []),
        ("pmi2", "4.1.4", []),
        ("none", "4.1.4", ["--mpi=pmix"]),
    ],
)
def test_the_default_of_a_site_stays_only_if_it_connects_the_ranks(tmp_path, default, version, options):
    (tmp_path / "scontrol").write_text(f"#!/bin/sh\necho 'MpiDefault = {default}'\n")
    (tmp_path / "scontrol").chmod(0o755)
    assert slurm.mpi_option(Mpi("Open MPI", version), {"PATH": str(tmp_path)}) == options


def line(environ=None, **options):
    launch = Launch(program=["train"], environ={**os.environ, **(environ or {})}, **options)
    return shlex.join(launch.command(launch.first).line)


def test_no_rank_of_torch_is_bound_and_all_get_the_settings_of_nccl():
    found = line({"NCCL_DEBUG": "INFO", "CUDA_VISIBLE_DEVICES": "0,1"}, ranks=1, torch=True)
    assert all(words in found for words in ("--bind-to none", "-x NCCL_DEBUG", "-x CUDA_VISIBLE_DEVICES"))
    assert "CUDA_VISIBLE" not in line(IN_CONTAINER | {"CUDA_VISIBLE_DEVICES": "0,1"})  # Slurm sets it for each host


def test_ranks_are_not_bound_to_more_cores_than_the_hardware_threads_of_their_job_have(monkeypatch):
    monkeypatch.setattr(os, "cpu_count", lambda: 224)
    monkeypatch.setattr(Launch, "_cores", 112)
    job = IN_CONTAINER | {"SLURM_TASKS_PER_NODE": "8", "SLURM_CPUS_PER_TASK": "4"}
    assert "--bind-to none" in line(job | {"SLURM_CPUS_ON_NODE": "32"})
    assert "slot:PE=4" in line(job | {"SLURM_CPUS_ON_NODE": "224"})


@pytest.mark.parametrize(("ranks", "threads"), [(1, 32), (4, 8), (32, 1), (40, 1)])
def test_ranks_share_the_cpus_of_a_single_slurm_task(ranks, threads):
    job = {"SLURM_TASKS_PER_NODE": "1", "SLURM_CPUS_PER_TASK": "32", "SLURM_JOB_CPUS_PER_NODE": "32"}
    environ = Launch(program=["train"], environ=IN_CONTAINER | job, ranks=ranks).environ_of_ranks
    assert environ["OMP_NUM_THREADS"] == str(threads)
    assert count_of_environment(environ, ranks) == threads  # what the ranks then choose


def test_a_container_needs_no_scontrol_to_know_its_hosts():
    environ = IN_CONTAINER | {"SLURM_JOB_NODELIST": "gpu[08-10,12],r[1-2]n[1,3],login", "SLURM_TASKS_PER_NODE": "4(x9)"}
    hosts = "gpu08 gpu09 gpu10 gpu12 r1n1 r1n3 r2n1 r2n3 login"
    assert slurm.allocation(environ).slots == dict.fromkeys(hosts.split(), 4)


def test_crays_mpi_is_the_mpich_that_its_header_names():
    assert identify("MPI VERSION    : CRAY MPICH version 8.1.28.15 (ANL base 3.4a2)\n") == Mpi("MPICH", "3.4a2")


def test_tasks_that_srun_has_not_connected_are_told(caplog):
    warn_of_lone_tasks({"SLURM_STEP_NUM_TASKS": "1", "SLURM_PROCID": "0"})
    assert not caplog.text
    warn_of_lone_tasks({"SLURM_STEP_NUM_TASKS": "8", "SLURM_PROCID": "0"})
    assert "8 processes without PMI" in caplog.text


@pytest.mark.parametrize(("system", "words"), [("slurm", "--torch --launcher srun"), ("pbs", "--torch")])
def test_a_batch_script_passes_on_how_to_launch(system, words):
    assert f" {words} train.py" in CliRunner().invoke(main, [system, "script", *words.split(), "train.py"]).output


def test_ranks_that_have_devices_never_crowd_onto_those_of_other_hosts():
    launch = Launch(program=["train"], environ={}, options=["--host", "a:8,b:8,c:8", "--map-by", "node"], ranks=12)
    launch.has_devices, launch.left_out = True, {"b"}
    plan = launch.plan(launch.first, 12, None, {}, needs_all=True, running=["a", "b", "c"])
    assert launch.fits_devices(launch.first)
    assert not launch.fits_devices(plan)
