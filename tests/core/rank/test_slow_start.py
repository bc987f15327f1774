"""No fixed time ends a job whose start is slow, or loses its snapshots."""

from __future__ import annotations

import os
import re
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from taskgraph.core.etcd import server as etcd_server
from taskgraph.core.etcd.tls import TlsFiles
from tests.helpers.kept_machine import until
from tests.helpers.supervised import LIMIT_S, supervised

SHORT = """
    import taskgraph as tg
    tg.run(lambda comm: print("done", flush=True), tasks=2, name="slow", etcd_timeout_s=1, ranks_per_host=1)
"""
SLOW_KEEPER = """
import sys, time
if any("keeper/__main__" in word for word in sys.orig_argv) and sys.orig_argv[-1].endswith("-1"):
    time.sleep(4)
"""
SLOW_BEFORE_THE_LOOP = """
import os, time
from mpi4py import MPI
import taskgraph as tg

is_first = os.environ["TASKGRAPH_SUPERVISED"].startswith("0")
time.sleep(0 if is_first else 25)
steps = []
for step in tg.steps(30, scratch=["is_first", "steps"]):
    steps.append(step)
    time.sleep(0.1)
    if is_first and step == 25 and MPI.COMM_WORLD.rank == 0:
        os.kill(os.getpid(), 9)
print("went on at", steps[0])
"""
SHORT_HOLD = """
import sys
if any("keeper/__main__" in word for word in sys.orig_argv):
    from taskgraph.core.protocol import keeper_phases
    keeper_phases.HOLD_S = 12.0
"""


def with_site(directory: Path, code: str) -> dict[str, str]:
    (directory / "sitecustomize.py").write_text(code)
    return {"PYTHONPATH": os.pathsep.join([str(directory), *sys.path])}


def test_a_job_waits_for_an_etcd_and_a_keeper_as_long_as_they_start(mpirun, tmp_path: Path):
    (tmp_path / "etcd").write_text(f'#!/bin/sh\nsleep 1.5; exec {etcd_server.find_etcd()} "$@"\n')
    (tmp_path / "etcd").chmod(0o755)
    env = with_site(tmp_path, SLOW_KEEPER) | {"PATH": f"{tmp_path}:{os.environ['PATH']}"}
    done = mpirun.run(SHORT, ranks=2, env=env)
    assert (done.status, done.stdout.count("done")) == (0, 2), done


@pytest.fixture
def second_machine(tmp_path: Path) -> Iterator[list[str]]:
    """Return the options for a job here and on a machine with its own name, processes and `tmp_path`/shm."""
    if os.geteuid() != 0:
        pytest.skip("namespaces need root")
    (tmp_path / "shm").mkdir()
    begin = f"hostname second && mount -t tmpfs tmpfs {tmp_path}/shm && touch {tmp_path}/up && sleep {3 * LIMIT_S}"
    namespaces = ["unshare", "--uts", "--pid", "--mount", "--mount-proc", "--fork", "--kill-child"]
    with subprocess.Popen([*namespaces, "sh", "-c", begin]) as machine:
        try:
            until((tmp_path / "up").exists, "the second machine")
            inside = Path(f"/proc/{machine.pid}/task/{machine.pid}/children").read_text().split()[0]
            (agent := tmp_path / "agent").write_text(
                f'#!/bin/sh\nshift\nexec nsenter -t {inside} -u -p -m -w sh -c "$*"\n'
            )
            agent.chmod(0o700)
            hosts = ["--host", f"{socket.gethostname()}:1,second:1", "--prtemca", "plm_ssh_agent", str(agent)]
            yield [*hosts, "--bind-to", "none", "--mca", "btl_tcp_if_include", "lo"]
        finally:
            machine.kill()


@pytest.mark.soak
def test_a_machine_without_the_supervisor_keeps_its_snapshots_while_the_code_before_the_loop_runs(
    second_machine: list[str], tmp_path: Path
):
    (program := tmp_path / "program.py").write_text(SLOW_BEFORE_THE_LOOP)
    server = etcd_server.start(tmp_path / "etcd", LIMIT_S, addresses=["127.0.0.2"], ends_with_parent=True)
    tls = TlsFiles(tmp_path / "etcd" / "tls")
    options = {"ETCD": server.endpoint, "ETCD_CA": tls.ca, "ETCD_CERT": tls.client_cert, "ETCD_KEY": tls.client_key}
    options |= {"DIRECTORY": tmp_path / "shm", "MAX_LOST_S": 1, "BACKUPS": 0}
    env = with_site(tmp_path, SHORT_HOLD) | {f"TASKGRAPH_{name}": str(value) for name, value in options.items()}
    try:
        with supervised([], ranks=None, options=second_machine, program=program, env=env) as job:
            done = job.finish(2 * LIMIT_S)
    finally:
        server.stop()
    assert done.status == 0, done
    assert min(map(int, re.findall(r"went on at (\d+)", done.stdout))) > 0, done
