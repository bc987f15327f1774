"""A job says little about a failure, and what it says is true."""

import re
import signal
from pathlib import Path

import pytest

import taskgraph as tg
from taskgraph.core.record.format import decode
from taskgraph.core.record.stragglers import find_stragglers
from tests.helpers.supervised import LIMIT_S, supervised

GRAPH = Path(__file__).parents[2] / "programs" / "batch" / "as_graph.py"
EVEN = """
import time, taskgraph as tg
class Sleeps(tg.Task):
    def set_epoch(self, ctx, epoch):
        ctx.compose(lambda ins, outs: time.sleep(0.1))
job = tg.Job("even", 2, epochs=40, record="record.json", faults="kill rank=1 epoch=28")
job.set_task_builder(lambda task_id: Sleeps())
job.start()
"""
WRITES_A_LOG = """
import taskgraph as tg
from mpi4py import MPI
for step in tg.steps(9):
    if MPI.COMM_WORLD.rank == 1:
        with open("log", "a") as log:
            print(step, file=log)
"""


def messages(stderr):
    """Return our lines, without those on the progress and on the injected fault."""
    return re.findall(r"^taskgraph: (?!fault injected|\w+: (?:epoch|step) \d)(.*)", stderr, re.MULTILINE)


def test_a_recovery_in_place_prints_one_line_besides_the_last(mpirun):
    env = {"TASKGRAPH_FAULTS": "kill rank=1 epoch=5", "TASKGRAPH_PROGRESS": "lines"}
    recovery, last = messages(mpirun.run(GRAPH, ranks=2, args=[20, 20], env=env).stderr)
    assert "rank 0 takes over" in recovery and "1 failure survived" in last


def test_a_relaunch_prints_two_lines_besides_the_last(tmp_path, monkeypatch):
    (program := tmp_path / "loop.py").write_text(WRITES_A_LOG)
    monkeypatch.chdir(tmp_path)
    env = {"TASKGRAPH_FAULTS": "kill rank=1 step=5", "TASKGRAPH_PROGRESS": "lines", "TASKGRAPH_PROTECT_EVERY": "3"}
    with supervised([], ranks=2, program=program, env=env) as job:
        death, resume, last = messages(job.finish(LIMIT_S).stderr)
    assert "launching it again" in death and "goes on at step" in resume and re.search("verified.*time lost", last)
    assert "undid the later changes to log" in resume


def test_the_time_that_a_spare_has_waited_makes_no_other_rank_slow(mpirun, tmp_path):
    (tmp_path / "even.py").write_text(EVEN)
    assert mpirun.run(tmp_path / "even.py", ranks=3, cwd=tmp_path).status == 0
    assert find_stragglers(decode((tmp_path / "record.json").read_bytes()).ranks) is None


@pytest.mark.parametrize("has_checkpoints", [True, False])
def test_after_sigterm_to_mpirun_the_user_hears_whether_the_work_is_saved(mpirun, tmp_path, has_checkpoints):
    env = {"TASKGRAPH_CHECKPOINT": str(tmp_path)} if has_checkpoints else {}
    job = mpirun.start(GRAPH, ranks=2, args=[1000, 100], env=env)
    job.wait_for_line("^epoch 5$", LIMIT_S)
    job.kill(signal.SIGTERM)
    last = messages(job.finish(LIMIT_S, settle_s=30).stderr)[-1]
    if has_checkpoints:  # the ranks may stop in order before mpirun kills them
        assert re.search(rf"same command .* (checkpoint|epoch) {tg.load_checkpoint(tmp_path).epoch}\b", last)
    else:
        assert "no work is saved" in last


def test_a_job_that_stops_in_order_before_mpirun_kills_its_ranks_says_so_too(mpirun, tmp_path):
    job = mpirun.start(GRAPH, ranks=2, args=[100_000, 2], env={"TASKGRAPH_CHECKPOINT": str(tmp_path)})
    job.wait_for_line("^epoch 50$", LIMIT_S)
    job.kill(signal.SIGTERM)
    assert "the same command" in messages(job.finish(LIMIT_S, settle_s=30).stderr)[-1]


def test_after_sigterm_the_supervisor_says_that_a_job_without_checkpoints_was_not_saved():
    with supervised([1000, 100], ranks=2, program=GRAPH) as job:
        job.wait_for_line("^epoch 5$", LIMIT_S)
        job.kill(signal.SIGTERM)
        assert "not saved" in messages(job.finish(LIMIT_S).stderr)[-1]
