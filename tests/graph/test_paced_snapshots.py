"""The snapshots of a graph are paced by their cost, and the result does not depend on where they fall."""

from __future__ import annotations

import functools
import json
import subprocess
import sys
from pathlib import Path

import pytest

import taskgraph as tg
from tests.helpers.jobs import job_of

PROGRAM = Path(__file__).parents[1] / "programs" / "paced.py"
TWO_HOSTS = {"TASKGRAPH_BACKUPS": "1", "TASKGRAPH_RANKS_PER_HOST": "1"}
EPOCHS = 300


def said(output, word):
    return [line.split()[1:] for line in output.splitlines() if line.startswith(f"{word} ")]


def boundaries(done):
    assert done.status == 0, done
    return [int(boundary) for boundary in said(done.stdout, "snapshots")[0]]


@functools.cache
def right():
    alone = subprocess.run([sys.executable, PROGRAM], capture_output=True, text=True, check=True, timeout=60)
    return sorted(said(alone.stdout, "result"))


@pytest.mark.soak
def test_a_large_state_is_saved_rarely_and_a_kill_leaves_its_bits_and_makes_each_call_once(mpirun, tmp_path):
    arguments = ["--trace", "--calls", "--kill-at", "200"]
    done = mpirun.run(PROGRAM, args=arguments, ranks=2, ulfm=True, env=TWO_HOSTS, cwd=tmp_path)
    assert len(boundaries(done)) < EPOCHS / 3
    assert sorted(said(done.stdout, "result")) == right()
    assert said(done.stdout, "call") == [[str(epoch)] for epoch in range(EPOCHS)]


@pytest.mark.soak
@pytest.mark.parametrize(
    ("arguments", "every", "step"),
    [(["--rows", "10"], None, 1), (["--committed", "--rows", "5000"], None, 1), (["--committed"], "50", 50)],
    ids=["a small state", "committed", "a number"],
)
def test_these_are_saved_at_fixed_boundaries_with_one_message_to_the_backup(mpirun, arguments, every, step):
    env = TWO_HOSTS | ({} if every is None else {"TASKGRAPH_PROTECT_EVERY": every})
    done = mpirun.run(PROGRAM, args=["--trace", *arguments], ranks=2, env=env)
    assert boundaries(done) == list(range(0, EPOCHS + 1, step))
    assert said(done.stdout, "messages") == [[str(EPOCHS // step + 1)]]


@pytest.mark.soak
@pytest.mark.parametrize("env", [{"TASKGRAPH_PROTECT_EVERY": "auto"}, {"TASKGRAPH_MAX_LOST_S": "60"}])
def test_a_task_that_overrides_committed_is_paced_if_the_user_asks_for_it(mpirun, env):
    assert len(boundaries(mpirun.run(PROGRAM, args=["--trace", "--committed"], ranks=2, env=env))) < EPOCHS / 3


@pytest.mark.soak
def test_a_stop_gets_its_snapshot_and_the_next_run_resumes_there(mpirun, tmp_path):
    env = {"TASKGRAPH_CHECKPOINT": "saved"}
    arguments = ["--stop-at", "100", "--sleep", "0.01", "--calls"]
    stopped = mpirun.run(PROGRAM, args=arguments, ranks=2, env=env, cwd=tmp_path)
    assert stopped.status == 75, stopped
    assert 100 < tg.load_checkpoint(tmp_path / "saved").epoch < EPOCHS
    resumed = mpirun.run(PROGRAM, args=["--calls"], ranks=2, env=env, cwd=tmp_path)
    assert sorted(said(resumed.stdout, "result")) == right()
    assert {int(epoch) for (epoch,) in said(stopped.stdout + resumed.stdout, "call")} == set(range(EPOCHS))


@pytest.mark.soak
@pytest.mark.parametrize("every", ["0.2s", "70"])
def test_each_checkpoint_gets_its_snapshot(mpirun, tmp_path, every):
    env = {"TASKGRAPH_CHECKPOINT": "saved", "TASKGRAPH_CHECKPOINT_EVERY": every, "TASKGRAPH_RECORD": "run.json"}
    done = mpirun.run(PROGRAM, args=["--trace", "--sleep", "0.01"], ranks=2, env=env, cwd=tmp_path)
    assert every != "70" or set(boundaries(done)) >= {70, 140, 210, 280}
    record = json.loads((tmp_path / "run.json").read_text())
    assert record["checkpoints"] > 1, "more than the final one"
    assert 0 < record["boundaries"] <= len(boundaries(done)) < EPOCHS / 3


SLOW = """
import time, numpy as np, taskgraph as tg
class Slow(tg.Task):
    def init(self, framework):
        self.data = framework.protect("data", {"seen": 0})
        self.net = framework.protect("net", {"w": np.ones(1 << 18)})
        framework.protect("slow", save=lambda: time.sleep(1.1) or b"", load=print)
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: time.sleep(1))
job = tg.Job("slow", 2, epochs=1, progress="lines")
job.set_task_builder(lambda task_id: Slow())
job.start()
"""


@pytest.mark.soak
def test_the_warning_about_a_slow_snapshot_names_the_largest_object(mpirun, tmp_path):
    (tmp_path / "slow.py").write_text(SLOW)
    assert "the largest variables are net (4" in mpirun.run(tmp_path / "slow.py", ranks=1).stderr


def test_a_limit_of_the_loss_and_a_number_of_epochs_are_refused_together():
    with pytest.raises(tg.UsageError, match="max_lost_s=5 and protect_every=3 both control when"):
        job_of(None, max_lost_s=5, protect_every=3).start()
