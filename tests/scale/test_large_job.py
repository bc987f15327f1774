"""A job of 128 ranks on 32 hosts loses a rank, then a host, is stopped, and resumes: with the bits of a plain loop.

``SCALE=8x2`` makes that 8 ranks, 2 on each host.
"""

from __future__ import annotations

import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from taskgraph.core.etcd.server import find_etcd
from taskgraph.core.protocol.ending import STOPPED_EARLY
from tests.cluster.lab import ROOT, Lab, cluster
from tests.scale import ring

RANKS, PER_HOST = map(int, os.environ.get("SCALE", "128x4").split("x"))
LIMIT_S = 60.0 + 8 * RANKS
"""For each phase. All ranks may share two cores, and slow ones need over 3 s to start each rank."""
OPTIONS = {"TASKGRAPH_BACKUPS": "1", "TASKGRAPH_LEASE_S": str(min(max(5, RANKS // 2), 30)), "TASKGRAPH_PROGRESS": "off"}
NAPS = {
    "mpi_yield_when_idle": 1,
    "threads_pthreads_yield_strategy": "nanosleep",
    "threads_pthreads_nanosleep_time": 20_000_000,
}
"""A rank that waits in MPI sleeps 20 ms between polls. If all of them spun on two cores, etcd would get no turn."""

pytestmark = [
    pytest.mark.skipif(os.geteuid() != 0, reason="hosts on one machine need root"),
    pytest.mark.timeout(8 * LIMIT_S),
]


class Run:
    """One ``taskgraph run``, on the first host."""

    def __init__(self, lab: Lab, process: subprocess.Popen[bytes], log: Path) -> None:
        self._lab, self._process, self._log = lab, process, log
        self._since = time.monotonic()

    @property
    def text(self) -> str:
        return self._log.read_text()

    @property
    def steps(self) -> list[int]:
        return [int(step) for step in re.findall(r"^step (\d+)$", self.text, re.MULTILINE)]

    def goes_on(self, after: str) -> None:
        """Wait until the job has come some steps further."""
        step = max(self.steps, default=0) + 5
        self._lab.wait_for(lambda: step in self.steps or self._process.poll() is not None, f"step {step}", LIMIT_S)
        assert step in self.steps
        self._note(f"five steps after {after}")

    def status(self) -> int:
        status = self._process.wait(LIMIT_S)
        self._note(f"status {status}")
        return status

    def signal(self, name: str, host: str, words: str) -> None:
        """Send a signal to the first process of a host whose arguments begin with these words."""
        pid = min(
            pid for pid, line in self._lab.processes(host).items() if line.startswith(f"{sys.executable} {words}")
        )
        self._lab.run(host, "kill", f"-{name}", pid)

    def _note(self, what: str) -> None:
        since, self._since = self._since, time.monotonic()
        print(f"{self._since - since:6.0f} s  {what}", flush=True)


def with_urgent_etcd(lab: Lab) -> str:
    """Return a PATH whose etcd goes before the ranks. On a real host it would not share a core with 64 of them."""
    program = lab.directory / "etcd"
    program.write_text(f'#!/bin/sh\nexec chrt --rr 1 {find_etcd()} "$@"\n')
    program.chmod(0o700)
    return os.pathsep.join([str(lab.directory), str(Path(sys.executable).parent), os.environ["PATH"]])


@contextmanager
def launched(lab: Lab, ssh: str, hosts: list[str], ranks: int, kind: str) -> Iterator[Run]:
    hostfile, log = lab.directory / "hostfile", lab.directory / "job.log"
    hostfile.write_text("".join(f"{host} slots={PER_HOST}\n" for host in hosts))
    options = ["-n", ranks, "--hostfile", hostfile, "--prtemca", "plm_ssh_agent", ssh]
    options += [word for setting in NAPS.items() for word in ("--mca", *setting)]
    env = {"PYTHONPATH": str(ROOT), "TASKGRAPH_CHECKPOINT": str(lab.directory / "store"), **OPTIONS}
    env["PATH"] = with_urgent_etcd(lab)
    if kind == "steps":
        # By default, snapshots are spaced by their cost, so the newest one may be that of step 0 at the first kill.
        # The test could not tell a recovery from that snapshot from a job that has lost its state.
        env["TASKGRAPH_MAX_LOST_S"] = str(2 * ring.STEP_S)
    command = [sys.executable, "-m", "taskgraph", "run", *options, ring.__file__, kind, RANKS]
    words = lab.command(hosts[0], ["env", "--chdir", lab.directory, *command], env)  # for its journal of files
    with open(log, "w") as out, subprocess.Popen(words, stdout=out, stderr=out, stdin=subprocess.DEVNULL) as process:
        try:
            yield Run(lab, process, log)
        finally:
            process.kill()  # the rest ends with its host
            print(re.sub(r"^(step|result) .*\n", "", log.read_text(), flags=re.MULTILINE))


@pytest.mark.parametrize("kind", ["steps", "graph"])
def test_it_loses_a_rank_and_a_host_is_stopped_and_resumes_with_the_same_bits(kind):
    print(f"\n{RANKS} ranks on {RANKS // PER_HOST} hosts, as {kind}")
    with cluster(RANKS // PER_HOST, has_slurm=False) as lab:
        hosts, ssh = list(lab.names), lab.serve_ssh(*lab.names)
        with launched(lab, ssh, hosts, RANKS, kind) as first:
            first.goes_on("the launch")
            first.signal("KILL", hosts[-1], ring.__file__)
            first.goes_on("the loss of a rank")
            lab.power_off(hosts.pop(1))
            first.goes_on("the loss of a host")
            first.signal("USR1", hosts[0], "-m taskgraph run")
            assert first.status() == STOPPED_EARLY
            assert first.steps.count(0) == 1, "it has not begun anew"
            assert "from checkpoint" not in first.text, "the hosts have kept the state"
            last = max(first.steps)
        with launched(lab, ssh, hosts, RANKS if kind == "steps" else RANKS - PER_HOST, kind) as second:
            assert second.status() == 0
            assert second.steps[0] in (last, last + 1)
            results = re.findall(r"^result (\d+) (\w+)$", second.text, re.MULTILINE)
            assert {int(task): digest for task, digest in results} == ring.expected(RANKS)
