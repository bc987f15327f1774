"""When a host that is reached through ssh counts as lost."""

import os
import shutil
import socket
import subprocess

import pytest

from taskgraph.launch.login import living_hosts, login_commands, reachable_hosts
from taskgraph.launch.supervisor.launch import Launch
from taskgraph.testing import mpirun


@pytest.mark.skipif(shutil.which("ssh") is None, reason="needs ssh")
def test_a_host_that_is_too_busy_for_a_login_is_not_lost_but_one_that_refuses_is(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as busy, socket.socket() as gone:
        gone.bind(("127.0.0.1", 0))
        config = tmp_path / "config"
        config.write_text(
            "HostName 127.0.0.1\nConnectTimeout 1\n"
            f"Host busy\nPort {busy.getsockname()[1]}\nHost gone\nPort {gone.getsockname()[1]}\n"
        )
        options = ["--host", "busy,gone", "--prtemca", "plm_ssh_agent", f"ssh -F {config}"]
        launch = Launch(program=["true"], environ={"PATH": os.environ["PATH"]}, options=options)
        assert not launch.has_lost(["busy"], are_busy=True)
        assert launch.has_lost(["busy", "gone"], are_busy=True)
        assert launch.has_lost(["busy"], are_busy=False), "no relaunch could start ranks there"


@pytest.fixture
def site(tmp_path):
    """Return an environment whose ``ssh`` and ``hop`` connect to nothing, log their words, and accept one port."""
    for name in ("ssh", "hop"):
        (program := tmp_path / name).write_text(
            f'#!/bin/sh\necho {name} "$@" >> {tmp_path}/logins\n'
            'case "$*" in *"-p 2222"*alive*) exit 0;; esac\nexit 255\n'
        )
        program.chmod(0o755)
    return mpirun.environment(os.environ, tmp_path) | {
        "HOME": str(tmp_path),
        "PATH": f"{tmp_path}:{os.environ['PATH']}",
    }


@pytest.mark.parametrize(
    ("options", "variables", "files"),
    [
        (["--mca", "plm_ssh_args", "-p 2222"], {}, {}),
        (["--mca", "plm_rsh_agent", "hop -p 2222"], {"PRTE_MCA_plm_ssh_agent": "ssh"}, {}),
        (["--prtemca", "plm_ssh_agent", "absent:hop -p 2222:ssh"], {}, {}),
        ([], {"OMPI_MCA_plm_ssh_agent": "hop", "PRTE_MCA_plm_ssh_args": "-p 2222"}, {}),
        ([], {}, {".openmpi/mca-params.conf": "plm_rsh_agent = hop\nplm_rsh_args = -p 2222\n"}),
        ([], {}, {".prte/mca-params.conf": "plm_ssh_args = -p 2222\n"}),
        ([], {"OMPIHOME": "."}, {"etc/openmpi-mca-params.conf": "plm_ssh_agent = hop -p 2222\n"}),
    ],
    ids=str,
)
def test_the_probe_logs_in_as_the_real_mpirun_does(site, tmp_path, monkeypatch, options, variables, files):
    monkeypatch.chdir(tmp_path)
    for name, text in files.items():
        (tmp_path / name).parent.mkdir()
        (tmp_path / name).write_text(text)
    command = mpirun.command(1, ["-c", "pass"], flags=["--host", "gone.invalid", *options])
    subprocess.run(command, env=site | variables, capture_output=True, timeout=60)
    of_mpirun = (tmp_path / "logins").read_text().partition(" gone")[0].split()
    assert [word for word in of_mpirun if word != "-x"] in login_commands(options, site | variables)
    assert living_hosts(["alive", "gone"], options, site | variables) == ["alive"]


@pytest.mark.parametrize(
    ("options", "variables"),
    [
        (["-launcher-exec", "hop"], {"HYDRA_LAUNCHER_EXTRA_ARGS": "-p 2222"}),
        ([], {"I_MPI_HYDRA_BOOTSTRAP": "ssh", "I_MPI_HYDRA_BOOTSTRAP_EXEC_EXTRA_ARGS": "-p 2222"}),
    ],
)
def test_the_probe_follows_the_settings_of_hydra(site, options, variables):
    assert living_hosts(["alive", "gone"], options, site | variables) == ["alive"]


@pytest.mark.parametrize(
    ("options", "variables"),
    [(["--mca", "plm", "pals"], {}), (["-launcher", "pbs"], {}), ([], {"OMPI_MCA_plm_ssh_agent": "absent"})],
)
def test_no_host_is_lost_if_the_way_of_the_launcher_is_unknown(site, tmp_path, options, variables):
    assert living_hosts(["one", "two"], options, site | variables) == ["one", "two"]
    assert not (tmp_path / "logins").exists()


@pytest.mark.skipif(shutil.which("ssh") is None, reason="needs ssh")
def test_a_busy_host_behind_a_proxy_is_not_lost_for_refusing_a_direct_connection(tmp_path):
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        (config := tmp_path / "config").write_text(
            f"HostName 127.0.0.1\nPort {closed.getsockname()[1]}\nHost behind\nProxyJump gateway\n"
        )
        options = ["--mca", "plm_ssh_args", f"-F {config}"]
        assert reachable_hosts(["behind", "direct"], options, {"PATH": os.environ["PATH"]}) == ["behind"]
