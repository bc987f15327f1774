"""Where the tasks of a graph run: by the user's word, or by what the job measures. The result is always the same."""

from __future__ import annotations

import ast
import re
import subprocess
import sys
import textwrap
import threading
from collections import Counter
from functools import cache
from pathlib import Path

import numpy as np
import pytest

import taskgraph as tg
from taskgraph.core.record.format import decode
from tests.helpers.supervised import supervised

PROGRAM = Path(__file__).parents[1] / "programs" / "lopsided.py"
EPOCHS, MS = 60, 25
BALANCE = {"TASKGRAPH_BALANCE": "1"}
HOSTS = {"TASKGRAPH_RANKS_PER_HOST": "1"}


@cache
def undisturbed(*options: str) -> list[str]:
    command = [sys.executable, PROGRAM, str(EPOCHS), "0", *options]
    return sorted(subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.splitlines())


def slow_tasks_by_rank(done) -> list[int]:
    return sorted(Counter(re.findall(r"task [0-3] ends on rank (\d+)", done.stderr)).values())


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("ranks", "env", "options"),
    [
        (2, {}, ()),
        (4, HOSTS | {"TASKGRAPH_BACKUPS": "1"}, ("kib=128",)),
        (2, HOSTS, ("kib=128",)),
        (2, HOSTS | {"TASKGRAPH_PROTECT_EVERY": "7"}, ()),
        (4, {"TASKGRAPH_BACKUPS": "1", "TASKGRAPH_PLACEMENT": "dedicated", "TASKGRAPH_RANKS_PER_HOST": "2"}, ()),
    ],
    ids=["one host", "hosts with backups", "hosts without backups", "rare snapshots", "dedicated"],
)
def test_a_move_evens_the_work_out_says_so_once_and_is_no_failure(mpirun, tmp_path, ranks, env, options):
    env = BALANCE | env | {"TASKGRAPH_RECORD": str(tmp_path / "run.json")}
    done = mpirun.run(PROGRAM, ranks=ranks, args=[EPOCHS, MS, *options], env=env)
    assert (done.status, sorted(done.stdout.splitlines())) == (0, undisturbed(*options)), done
    assert len(set(slow_tasks_by_rank(done))) == 1 < len(slow_tasks_by_rank(done)), done
    assert done.stderr.count("tasks move at epoch") == 1 and "fail" not in done.stderr, done
    record = decode((tmp_path / "run.json").read_bytes())
    assert (record.failures, record.lost_s) == (0, 0)
    assert [event.kind for event in record.events if event.kind != "boundary"] == ["move"]
    assert {one.task for one in record.task_times[:4]} == {0, 1, 2, 3} and len(record.task_times) == 8
    assert all(f"task {one.task} ends on rank {one.rank}" in done.stderr for one in record.task_times)


@pytest.mark.soak
@pytest.mark.parametrize(
    "fault",
    [
        "kill-host rank=1 phase=recovery.restored",
        "kill rank=0 phase=recovery.left",
        "kill-host rank=3 epoch=0+ phase=recovery.decided nth=2",
        "kill-host rank=2 epoch=50",
    ],
)
def test_a_death_within_or_after_a_move_is_survived(mpirun, fault):
    env = BALANCE | HOSTS | {"TASKGRAPH_BACKUPS": "1", "TASKGRAPH_FAULTS": fault}
    done = mpirun.run(PROGRAM, ranks=4, args=[EPOCHS, MS], env=env)
    assert (done.status, sorted(set(done.stdout.splitlines()))) == (0, undisturbed()), done
    assert "1 failure survived" in done.stderr, done


@pytest.mark.soak
@pytest.mark.parametrize(
    ("env", "options", "remedy"),
    [
        ({}, (), "pass balance=True to the Job"),
        (BALANCE, ("careless=1",), "no task moves while the job is NOT PROTECTED"),
    ],
)
def test_an_imbalance_that_stays_is_named_once(mpirun, env, options, remedy):
    done = mpirun.run(PROGRAM, ranks=2, args=[30, MS, *options], env=env | {"TASKGRAPH_PROGRESS": "auto"})
    assert (done.status, slow_tasks_by_rank(done)) == (0, [4]), done
    assert len(re.findall(rf"rank 0 has \S+ times the mean work, .*: {remedy}", done.stderr)) == 1, done


@pytest.mark.soak
def test_weights_count_when_the_tasks_of_a_dead_rank_are_shared_out(mpirun):
    done = mpirun.run(PROGRAM, ranks=3, args=[EPOCHS, 0, "weighted=1"], env={"TASKGRAPH_FAULTS": "kill rank=0 epoch=9"})
    assert (done.status, sorted(set(done.stdout.splitlines()))) == (0, undisturbed()), done
    assert slow_tasks_by_rank(done) == [2, 2] and "A process now has more work" in done.stderr, done


SPARE = HOSTS | {"TASKGRAPH_BACKUPS": "1", "TASKGRAPH_FAULTS": "kill rank=0 epoch=3"}
SLEEPERS = """
    import os, sys, time
    import numpy as np
    import taskgraph as tg

    epochs, slow_from = int(sys.argv[1]), int(sys.argv[2])

    class Cell(tg.Task):
        def init(self, framework):
            self.u = framework.protect("u", np.full(3, framework.task_id))
            self.carried = np.zeros(1)

        def set_epoch(self, ctx, epoch):
            ctx.compose(self.send, outs=ctx.outbound((ctx.task_id + 1) % 3, "u"))
            ctx.compose(self.add, ins=ctx.inbound((ctx.task_id - 1) % 3, "u"))

        def send(self, ins, outs):
            is_slow = os.environ["OMPI_COMM_WORLD_RANK"] == "1" and self.ctx.epoch >= slow_from
            time.sleep(0.2 if is_slow else 0.05)
            outs[0].put(self.u)

        def add(self, ins, outs):
            self.u[:] = (3 * self.u + ins[0].get()) % 1009
            if self.ctx.task_id == 1 and "CALLS" in os.environ:
                self.ctx.on_commit(self.write, self.ctx.epoch)
            if "CARELESS" in os.environ:
                self.carried += 1
                self.u += self.carried < 0

        def write(self, epoch):
            time.sleep(0.1)
            print("call", epoch, file=sys.stderr)

        def exit(self):
            return int(self.u[0]), int(os.environ["OMPI_COMM_WORLD_RANK"])

    job = tg.Job("cells", num_tasks=3, epochs=epochs, place=lambda task, ranks: task)
    job.set_task_builder(lambda task_id: Cell())
    status = job.start()
    if job.is_main:
        print(job.results)
    sys.exit(status)
"""


def final_ranks(done, epochs):
    """Return the rank on which each task of `SLEEPERS` has ended, if the result is that of plain Python."""
    u = [0, 1, 2]
    for _ in range(epochs):
        u = [(3 * u[task] + u[task - 1]) % 1009 for task in range(3)]
    assert done.status == 0, done
    values, ranks = zip(*ast.literal_eval(done.stdout), strict=True)
    assert list(values) == u, done
    return list(ranks)


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("env", [{}, {"TASKGRAPH_WATCH": "0"}, {"TASKGRAPH_LOOKAHEAD": "4"}], ids=str)
def test_an_idle_rank_on_another_host_relieves_the_rank_that_has_taken_over(mpirun, env):
    done = mpirun.run(SLEEPERS, ranks=4, args=[70, 70], env=SPARE | env)
    assert final_ranks(done, 70) == [3, 1, 2], done
    assert "rank 1 takes over task 0" in done.stderr and "Tasks will move to idle rank 3" in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize(
    ("env", "why"), [({"TASKGRAPH_BALANCE": "0"}, "of balance=False"), ({"CARELESS": ""}, "the job is NOT PROTECTED")]
)
def test_the_message_of_a_loss_says_why_an_idle_rank_stays_idle(mpirun, env, why):
    done = mpirun.run(SLEEPERS, ranks=4, args=[70, 70], env=SPARE | env | {"TASKGRAPH_FAULTS": "kill rank=0 epoch=9"})
    assert final_ranks(done, 70) == [1, 1, 2] and f"No task moves to idle rank 3, because {why}" in done.stderr, done


@pytest.mark.soak
def test_taskgraph_run_replaces_no_ranks_if_a_move_restores_the_speed(tmp_path):
    (tmp_path / "cells.py").write_text(textwrap.dedent(SLEEPERS))
    with supervised(["400", "400"], ranks=4, program=tmp_path / "cells.py", env=SPARE) as job:
        done = job.finish(200)
    assert final_ranks(done, 400) == [3, 1, 2] and "new ranks" not in done.stderr, done


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(("env", "ranks"), [(BALANCE, [0, 3, 2]), ({}, [0, 1, 2])], ids=["balance", "default"])
def test_a_slow_host_is_named_and_left_if_the_user_allows_that(mpirun, env, ranks):
    done = mpirun.run(SLEEPERS, ranks=4, args=[90, 30], env=HOSTS | env | {"TASKGRAPH_PROGRESS": "auto"})
    assert final_ranks(done, 90) == ranks, done
    (line,) = re.findall(r".*the tasks of host \S+\.1 take \S+ times as long as expected.*", done.stderr)
    assert ("tasks move at epoch" in line, "pass balance=True" in line) == (bool(env), not env)
    assert "Split" not in done.stderr


@pytest.mark.soak
def test_a_call_that_is_running_when_its_task_moves_to_another_host_is_not_made_again(mpirun):
    env = BALANCE | HOSTS | {"CALLS": "", "TASKGRAPH_PROTECT_EVERY": "1"}
    done = mpirun.run(SLEEPERS, ranks=4, args=[60, 15], env=env)
    assert final_ranks(done, 60) == [0, 3, 2], done
    assert sorted(map(int, re.findall(r"^call (\d+)", done.stderr, re.MULTILINE))) == list(range(60))


def groups(ranks: int, num_tasks: int, **options) -> list[list[int]]:
    """Return the tasks that share a rank."""
    found: dict[threading.Thread, list[int]] = tg.scratch({})

    class Located(tg.Task):
        def init(self, framework):
            self.id = framework.task_id

        def set_epoch(self, ctx, epoch):
            found.setdefault(threading.current_thread(), []).append(self.id)

    job = tg.Job("placed", num_tasks, epochs=1, **options)
    job.set_task_builder(lambda task_id: Located())
    assert tg.testing.run(job, ranks=ranks) == 0
    return sorted(found.values())


@pytest.mark.parametrize("weights", [[3, 1, 1, 1], np.array([3.0, 1, 1, 1]), lambda task: 3 if task == 0 else 1])
def test_ranks_get_equal_shares_of_the_weights(weights):
    assert groups(2, 4, weights=weights) == [[0], [1, 2, 3]]


def test_a_function_places_the_tasks_whatever_their_weights_are():
    assert groups(2, 4, place=lambda task, ranks: task % ranks, weights=[3, 1, 1, 1]) == [[0, 2], [1, 3]]


def test_with_dedicated_backups_the_function_gets_only_the_ranks_that_work():
    assert groups(4, 4, place=lambda task, ranks: task % ranks, backups=1, placement="dedicated") == [[0, 2], [1, 3]]


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"weights": [1, 2]}, "weights has 2 numbers for num_tasks=3"),
        ({"weights": [1, -1, 1]}, "the weight of task 1 is -1"),
        ({"weights": [1, 1, float("nan")]}, "the weight of task 2 is nan"),
        ({"weights": ["1", 1, 1]}, "the weight of task 0 is '1'"),
        ({"weights": lambda task: None}, "the weight of task 0 is None"),
        ({"weights": [0, 0, 0]}, "all weights are 0"),
        ({"weights": {0: 5, 1: 1, 2: 1}}, "is neither a sequence of numbers nor a function"),
        ({"weights": 3}, "is neither a sequence of numbers nor a function"),
        ({"place": [0, 1, 0]}, "is not callable"),
        ({"place": lambda task, ranks: task}, r"place\(2, 2\) returned 2: it must return a rank from 0 to 1"),
        ({"place": lambda task, ranks: 0.0}, "returned 0.0"),
    ],
)
def test_a_mistake_is_named(options, message):
    with pytest.raises(tg.UsageError, match=message):
        groups(2, 3, **options)
