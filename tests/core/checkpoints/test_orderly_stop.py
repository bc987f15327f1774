"""A stop, such as for a time limit, repeats no callback, and is not forgotten by a script of several jobs."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

PROGRAMS = Path(__file__).resolve().parents[2] / "programs"
CALLS = [f"{epoch}{part}" for epoch in range(8) for part in "abc"]


@pytest.fixture
def run(mpirun, tmp_path):
    def run(program, ranks, *args, **env):
        if ranks > 1:
            done = mpirun.run(PROGRAMS / program, ranks=ranks, args=args, env=env, cwd=tmp_path)
            return done.status, done.stderr
        command = [sys.executable, PROGRAMS / program, *args]
        done = subprocess.run(command, cwd=tmp_path, env=os.environ | env, capture_output=True, text=True, timeout=60)
        return done.returncode, done.stderr

    return run


@pytest.mark.soak_except(0, 1)
@pytest.mark.parametrize(
    ("ranks", "when", "snapshots"),
    [
        (2, "in a call", "memory"),
        (1, "in an endless epoch", "memory"),
        (2, "in an endless epoch", "memory"),
        (1, "in a call", "memory"),
        (2, "in a call", "disk"),
        (2, "in an endless epoch", "disk"),
        (1, "in an endless epoch", "disk"),
    ],
)
def test_each_callback_runs_once_across_a_stop(run, tmp_path, ranks, when, snapshots):
    env = {"TASKGRAPH_SNAPSHOTS": snapshots} | ({"TASKGRAPH_CHECKPOINT_EVERY": "4"} if snapshots == "disk" else {})
    status, said = run("stopped_callbacks.py", ranks, when, **env)
    assert status != 0 and "run the same command to resume" in said, said
    assert "repeat" not in said
    assert run("stopped_callbacks.py", ranks, **env)[0] == 0
    assert (tmp_path / "calls").read_text().split() == CALLS
    assert (tmp_path / "committed").read_text().split() == list("01234567")


@pytest.mark.soak
@pytest.mark.parametrize("ranks", [1, 2])
def test_a_call_that_outlasts_the_deadline_is_named_and_is_the_only_one_repeated(run, tmp_path, ranks):
    _, said = run("stopped_callbacks.py", ranks, "in an endless call")
    assert f"on rank {ranks - 1}, so the next run repeats that call" in said, said
    assert run("stopped_callbacks.py", ranks)[0] == 0
    assert (tmp_path / "calls").read_text().split() == sorted([*CALLS, "3b"])


@pytest.mark.soak_except(0, 1)
@pytest.mark.parametrize(("ranks", "where"), [(2, "last epoch"), (1, "last epoch"), (2, "exit"), (1, "exit")])
def test_a_stop_that_a_job_outlives_ends_the_next_one(run, tmp_path, ranks, where):
    (tmp_path / "limit").touch()
    status, said = run("stopped_between_jobs.py", ranks, where)
    assert (status, (tmp_path / "answer-2").exists()) == (75, False), said
    (tmp_path / "limit").unlink()
    assert run("stopped_between_jobs.py", ranks, where)[0] == 0
    assert [(tmp_path / f"answer-{rate}").read_text() for rate in (1, 2)] == ["100.0", "200.0"]
