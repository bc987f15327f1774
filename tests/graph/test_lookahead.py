"""With a lookahead ranks run ahead of the commit, and nothing that a program can rely on depends on that."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

import taskgraph as tg
from taskgraph.core.protocol.balance import CommitWaits, Report, joined

PROGRAMS = Path(__file__).parents[1] / "programs"
RANDOM, AHEAD = PROGRAMS / "random_graph.py", PROGRAMS / "ahead.py"


def verdicts(done):
    assert done.status == 0, done
    assert "NOT PROTECTED" not in done.stderr, done
    return re.findall(r"(?m)^seed .* (\w+)$", done.stdout)


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("ranks", "seeds"), [(3, range(1, 4)), (2, range(4, 8)), (4, range(8, 12))])
def test_random_graphs_have_the_result_of_a_plain_loop_with_any_lookahead(mpirun, ranks, seeds):
    done = mpirun.run(RANDOM, ranks=ranks, args=["--seeds", *seeds, "--lookaheads", 0, 1, 8], timeout_s=180)
    assert verdicts(done) == ["right"] * 3 * len(seeds)


@pytest.mark.soak
def test_the_values_on_their_way_survive_the_loss_of_a_host(mpirun):
    env = {"TASKGRAPH_BACKUPS": "1", "TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_PROTECT_EVERY": "7"}
    env["TASKGRAPH_FAULTS"] = "kill-host host=1 epoch=25"
    done = mpirun.run(RANDOM, ranks=3, args=["--seeds", 3], env=env, ulfm=True)
    assert verdicts(done) == ["right"]
    assert "takes over" in done.stderr


@pytest.mark.soak
def test_a_stop_leaves_a_checkpoint_that_resumes_on_another_number_of_ranks(mpirun, tmp_path):
    env, arguments = {"TASKGRAPH_CHECKPOINT": "saved"}, ["--seeds", 4, "--epochs", 200]
    stopped = mpirun.run(RANDOM, ranks=3, args=[*arguments, "--stop-at", 30], env=env, cwd=tmp_path)
    assert stopped.status == 75, stopped
    assert 30 <= tg.load_checkpoint(tmp_path / "saved").epoch < 190
    resumed = mpirun.run(RANDOM, ranks=2, args=arguments, env=env, cwd=tmp_path)
    assert verdicts(resumed) == ["right"]
    assert "goes on at epoch" in resumed.stderr


@pytest.mark.soak
def test_a_finished_job_goes_on_with_the_values_that_were_on_their_way(mpirun, tmp_path):
    # The program subtracts a random number from --epochs, so that argument looks like any other parameter.
    env = {"TASKGRAPH_CHECKPOINT": "saved", "TASKGRAPH_RESUME": "changed"}
    for ranks, epochs in ((3, 30), (2, 50)):
        done = mpirun.run(RANDOM, ranks=ranks, args=["--seeds", 4, "--epochs", epochs], env=env, cwd=tmp_path)
        assert verdicts(done) == ["right"]
    assert "goes on at epoch" in done.stderr


@pytest.mark.soak
def test_tasks_move_while_ranks_run_ahead(mpirun):
    arguments = ["--seeds", 6, "--epochs", 300, "--slow-tasks", 0, 1, 2, "--sleep", 0.01]
    done = mpirun.run(RANDOM, ranks=2, args=arguments, env={"TASKGRAPH_BALANCE": "1"})
    assert verdicts(done) == ["right"]
    assert "tasks move" in done.stderr


def ahead(mpirun, tmp_path, case):
    return mpirun.run(AHEAD, ranks=2, args=[case], cwd=tmp_path)


def test_only_epochs_up_to_the_earliest_shutdown_count_although_later_ones_have_run(mpirun, tmp_path):
    done = ahead(mpirun, tmp_path, "shutdown")
    assert done.status == 3, done
    assert "repeats up to epoch 20" in done.stderr
    assert re.findall(r"committed (\d+)", done.stdout) == [str(epoch) for epoch in range(21)]
    assert "results [21, 21]" in done.stdout


@pytest.mark.soak
@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("errors", r"task 0, epoch 20\b.*the earlier error"),
        ("unheard", r"epoch 22\b.*task 1 composed the out channel 1 -> 0 'odd'"),
        ("never sent", r"epoch 22\b.*task 1 composed the in channel 0 -> 1 'odd'"),
    ],
)
def test_the_earliest_mistake_ends_the_job_and_is_explained(mpirun, tmp_path, case, message):
    done = ahead(mpirun, tmp_path, case)
    assert done.status == 1, done
    assert re.search(message, done.stderr, re.DOTALL), done
    assert "the later error" not in done.stderr


@pytest.mark.soak
def test_a_death_after_the_last_epoch_is_said_to_be_at_the_end(mpirun, tmp_path):
    env = {"TASKGRAPH_FAULTS": "kill rank=1 epoch=0+ phase=commit.exiting"}
    done = mpirun.run(RANDOM, ranks=2, args=["--seeds", 2], env=env, ulfm=True)
    assert verdicts(done) == ["right"]
    assert ("the end of the job is repeated" in done.stderr, "times as long" in done.stderr) == (True, False), done


@pytest.mark.soak
def test_nothing_is_repeated_if_all_tasks_call_shutdown(mpirun, tmp_path):
    done = ahead(mpirun, tmp_path, "all shut down")
    assert (done.status, "repeats" in done.stderr, "results [21, 21]" in done.stdout) == (3, False, True), done


@pytest.mark.soak
def test_a_repeat_that_gives_another_state_is_not_protected(mpirun, tmp_path):
    assert "NOT PROTECTED: count of task 0 is different" in ahead(mpirun, tmp_path, "clock").stderr


@pytest.mark.soak
def test_nobody_runs_ahead_in_a_job_that_is_not_protected(mpirun, tmp_path):
    done = ahead(mpirun, tmp_path, "unprotected")
    assert (done.status, "NOT PROTECTED" in done.stderr, "repeats" in done.stderr) == (3, True, False), done


def test_a_lookahead_would_pay_if_even_the_rank_that_waits_least_does_so_in_two_samples():
    def shares(*waits_s):
        waits = CommitWaits(0.0)
        reports = [joined([Report([], [], waiting=one / 2.0) for one in of_ranks]) for of_ranks in waits_s]
        return [waits.add(report, 2.0 * at) for at, report in enumerate(reports, 1)]

    assert shares((1.0, 1.5), (1.8, 0.5), (1.0, 1.0)) == [0.0, 0.25, 0.25]
    assert shares((0.0, 1.5), (0.0, 1.5)) == [0.0, 0.0]  # one rank always has the most work


@pytest.mark.soak
def test_a_job_whose_ranks_are_late_in_turns_is_told_of_the_option_once(mpirun, tmp_path):
    done = ahead(mpirun, tmp_path, "turns")
    assert done.stderr.count("pass lookahead=") == 1, done


def test_slow_epochs_shorten_the_lookahead_to_keep_max_lost_s(mpirun, tmp_path):
    env = {"TASKGRAPH_LOOKAHEAD": "128", "TASKGRAPH_MAX_LOST_S": "0.5", "TASKGRAPH_FAULTS": "kill rank=1 epoch=60"}
    arguments = ["--epochs", 64, "--sleep", 0.05]
    done = mpirun.run(PROGRAMS / "callbacks.py", ranks=2, args=arguments, env=env, cwd=tmp_path, ulfm=True)
    assert done.stdout == "64\n", done
    assert int(re.search(r"goes back to epoch (\d+)", done.stderr)[1]) >= 50, done


@pytest.mark.soak
def test_a_rank_that_waits_far_ahead_is_no_hang(tmp_path):
    command = [sys.executable, "-m", "taskgraph", "run", "-n", "2", "--hang-timeout", "3s", PROGRAMS / "callbacks.py"]
    done = subprocess.run(
        [*command, "--epochs", "64", "--sleep", "0.1"],
        env=os.environ | {"TASKGRAPH_LOOKAHEAD": "128"},
        cwd=tmp_path,
        capture_output=True,
        text=True,
        timeout=120,
        check=True,
    )
    assert done.stdout == "64\n"
    assert "has hung" not in done.stderr
