"""Run programs with a pool, and compare libraries in it with the same program without taskgraph."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

from taskgraph.testing.mpirun import environment

WORKLOADS = Path(__file__).parents[1] / "programs" / "pool_workloads.py"


def alone(directory: Path, *words: object, **env: str) -> subprocess.CompletedProcess[str]:
    """Run plain ``python``."""
    command, env = [sys.executable, "-B", *map(str, words)], environment(os.environ, directory) | env
    return subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True, timeout=120)


def reuse_in(errors: str) -> tuple[int, int]:
    """Return how many recorded results a job has reused, and how many it had."""
    found = re.search(r"reused (\d+) of (\d+) recorded results", errors)
    assert found, errors
    return int(found[1]), int(found[2])


def assert_survives_kills(mpirun, directory: Path, workload: str) -> None:
    done = mpirun.run(WORKLOADS, ranks=3, args=[workload, "worker=20", "main=45"], cwd=directory, timeout_s=200)
    assert (done.status, done.stdout) == (0, alone(directory, WORKLOADS, workload, "plain").stdout), done
    assert "rank 2" in done.stderr and "rank 1 takes over main" in done.stderr, done
    reused, recorded = reuse_in(done.stderr)
    assert reused == recorded > 0, done


def assert_resumes_on_more_ranks(mpirun, directory: Path, workload: str) -> None:
    stopped = mpirun.run(WORKLOADS, ranks=2, args=[workload, "stop=30"], cwd=directory, timeout_s=200)
    assert (stopped.status, stopped.stdout) == (75, ""), stopped
    done = mpirun.run(WORKLOADS, ranks=3, args=[workload], cwd=directory, timeout_s=200)
    assert (done.status, done.stdout) == (0, alone(directory, WORKLOADS, workload, "plain").stdout), done
    reused, recorded = reuse_in(done.stderr)
    assert reused == recorded >= 30, done
