"""Jobs whose messages go through UCX, and kills at random moments."""

import os
import random
import re
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from taskgraph.core.system.processes import Process, alive
from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER, processes
from taskgraph.testing.spmd import RunningJob
from tests.programs import large_ring

RING = Path(large_ring.__file__)
RANKS = 4
BLOCKED_QUEUE = "receives nothing through UCX's shared memory"
WITH_BACKUPS = {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_BACKUPS": "1"}


@dataclass(frozen=True)
class Network:
    """Where jobs run: the words before the launcher, its options, and the variables."""

    name: str
    prefix: tuple = ()
    options: tuple = ()
    env: dict = field(default_factory=dict)
    limit_s: float = 90.0
    ranks: int = RANKS

    def start(self, program, *arguments, launcher="mpirun", env=None, cwd=None):
        """Start a file or the source of a program under ``mpirun`` or ``taskgraph run``, with ``ucx_recovery``."""
        home = Path(tempfile.mkdtemp(prefix="ucx-"))
        (home / "tmp").mkdir()
        if isinstance(program, str):
            (home / "program.py").write_text(program)
            program = home / "program.py"
        words = [str(program), *map(str, arguments)]
        if launcher == "mpirun":
            command = mpirun.command(self.ranks, words, flags=self.options)
        else:
            command = [
                sys.executable,
                "-m",
                "taskgraph",
                "run",
                "-n",
                str(self.ranks),
                "--no-replace",
                *self.options,
                *words,
            ]
        variables = mpirun.environment(os.environ, home / "tmp") | {
            "TASKGRAPH_UCX_RECOVERY": "1",
            MARKER: uuid.uuid4().hex,
        }
        return RunningJob([*self.prefix, *command], variables | self.env | (env or {}), home, cwd)

    def run(self, program, *arguments, **how):
        """Run a program to its end."""
        with self.start(program, *arguments, **how) as job:
            return self.finish(job)

    def finish(self, job):
        """Wait for a job. Another host that has lost all its ranks waits minutes for a relaunch, so end its keeper."""
        if "--host" in self.options and job.wait(self.limit_s) and job.settle(5):
            for process in processes(job.marker):
                if "/keeper/" in process.command and not os.path.exists(process.command.split()[-1]):
                    with suppress(ProcessLookupError):
                        os.kill(process.pid, signal.SIGKILL)
        return job.finish(self.limit_s, settle_s=30)


OWN_NETWORK = ("unshare", "--map-root-user", "--net", sys.executable, str(Path(__file__).with_name("own_network.py")))
needs_own_network = pytest.mark.skipif(
    subprocess.run([*OWN_NETWORK[:3], "true"], capture_output=True, check=False).returncode != 0,
    reason="needs a network namespace, to keep UCX off this machine's networks",
)
_FORCED = {
    "OMPI_MCA_pml": "ucx",
    "OMPI_MCA_opal_common_ucx_tls": "any",  # by itself Open MPI takes UCX only for Mellanox's devices
    "OMPI_MCA_opal_common_ucx_devices": "any",
    "OMPI_MCA_mpi_yield_when_idle": "1",
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
}
SHARED_MEMORY = Network("shared memory", OWN_NETWORK, env=_FORCED | {"UCX_TLS": "sm,self"})
TCP = Network("TCP", OWN_NETWORK, env=_FORCED | {"UCX_TLS": "tcp,self"})


def results(done):
    """Return the results that `large_ring` has printed."""
    return re.findall(r"^result \w+", done.stdout, re.MULTILINE)


def kill_twice(network, seed, directory, jobs, env):
    """Kill two ranks of a ring at random moments, check the result, and print what became of the kills.

    Each is recovered from in place, unless it has blocked a queue in shared memory, or has come after the last epoch.

    Parameters
    ----------
    jobs
        Lists of arguments of the ring, of which one is drawn.
    """
    draw = random.Random(seed)
    job, launcher = draw.choice(jobs), draw.choice(["mpirun", "taskgraph run"])
    arguments = ["--kind", draw.choice(["graph", "graph", "run"]), *job]
    how = {"launcher": launcher, "env": env | {"TASKGRAPH_CHECKPOINT": str(directory)}, "cwd": directory}
    marks, kills = [draw.randrange(1, 12), draw.randrange(20, large_ring.MARKS)], 0

    with network.start(RING, *arguments, **how) as job:
        for victim, mark in zip(draw.sample(range(RANKS), 2), marks, strict=True):
            if not _has_passed(job, mark, network.limit_s):
                break
            time.sleep(draw.uniform(0, 0.03))
            with suppress(KeyError, ProcessLookupError):  # the job is over
                os.kill(job.ranks()[victim], signal.SIGKILL)
                kills += 1
        done = network.finish(job)

    in_place = len(re.findall(r"rank \d on host .* lost, .* this costs a pause", done.stderr))
    blocked = int(BLOCKED_QUEUE in done.stderr)
    at_the_end = kills - in_place - blocked
    assert at_the_end <= ("mark 39" in done.stdout), done
    if done.status and launcher == "mpirun":  # which launches nothing again
        assert blocked or at_the_end, done
        done = network.run(RING, *arguments, **how)
    assert done.status == 0 and set(results(done)) == set(large_ring.expected(arguments)), done
    print(f"{network.name}: {kills} kills, {in_place} in place, {blocked} blocked a queue")


def _has_passed(job, mark, limit_s):
    """Wait until a job has printed a mark. Return False if it has ended instead."""
    launcher, until = Process.of(job.pid), time.monotonic() + limit_s
    while not any(int(one) >= mark for one in re.findall(r"^mark (\d+)", job.stdout, re.MULTILINE)):
        if not alive(launcher) or time.monotonic() > until:
            return False
        time.sleep(0.02)
    return True
