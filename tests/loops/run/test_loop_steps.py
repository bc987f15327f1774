"""People count the steps of a loop program, not its epochs: progress, messages and injected failures do."""

from __future__ import annotations

import io
import re
import sys
import time

import pytest
from rich.progress import track
from tqdm import auto, tqdm
from tqdm.contrib import tenumerate

import taskgraph as tg
from taskgraph._native.messaging.steps import Count
from taskgraph.core.protocol.faults import parse
from taskgraph.loops.run.api import _LoopJob
from taskgraph.loops.run.program import Program
from taskgraph.loops.run.task import LoopTask
from tests.helpers.endings import ended_as


def two_loops(comm):
    for _ in comm.steps(3, label="warm-up"):
        time.sleep(0.11)  # the bar is drawn ten times a second
    for step in comm.steps(label="training"):
        time.sleep(0.11)
        if step == 4:
            break


@pytest.mark.slow
def test_the_bar_shows_the_loop_and_its_steps(monkeypatch):
    terminal = io.StringIO()
    monkeypatch.setattr(sys, "stderr", terminal)
    tg.run(two_loops, progress="bar", rehearse=1)
    drawn = terminal.getvalue().split("\r")
    assert any("warm-up" in line and "2/3" in line for line in drawn)
    assert any("training" in line and "4/?" in line and "steps/s" in line for line in drawn)


def divides(comm):
    for step in comm.steps(10):
        comm.allreduce(1 / (5 - step - comm.rank))


def test_an_error_names_the_task_and_the_step():
    with pytest.raises(ZeroDivisionError) as raised:
        tg.run(divides, tasks=3, progress="off")
    assert raised.value.__notes__ == ["in task 2, step 3"]


def test_a_fault_may_name_a_step():
    assert parse("kill rank=1 step=7+") == parse("kill rank=1 epoch=7+")


KILLED = """
    import time
    import taskgraph as tg

    def sums(comm):
        x = 0.0
        for step in comm.steps(200):
            x += comm.allreduce(step)
            time.sleep(0.001)
            if comm.rank == 1 and step == 150:
                raise ValueError("enough")

    tg.run(sums, tasks=4, progress="off")
"""


@pytest.mark.soak
def test_under_mpi_a_rank_is_killed_in_the_step_that_the_fault_names(mpirun):
    done = mpirun.run(KILLED, ranks=2, ulfm=True, env={"TASKGRAPH_FAULTS": "kill rank=1 step=100"})
    assert "injected" not in done.stdout
    killed = ended_as("killed by SIGKILL")
    assert re.search(rf"rank 1 .* {killed}.*; the job goes back to step \d+ with 1 rank", done.stderr), done
    assert "in task 1, step 150" in done.stderr, done
    assert "taskgraph: rank 0, task 1: ValueError: enough (status 1)" in done.stderr, done


def fits(comm, rate):
    w = 0.0
    for step in comm.steps(100):
        w += rate * comm.allreduce(step * 0.1)
        time.sleep(0.001)
    return w, comm.size


@pytest.mark.soak
def test_a_test_may_run_a_function_and_kill_a_process():
    found = tg.testing.run(fits, ranks=3, args=(0.3,), faults=tg.testing.kill_at(1, 50))
    assert found == tg.run(fits, args=(0.3,), tasks=3, progress="off")


def test_the_progress_is_that_of_tasks_that_have_begun():
    job = _LoopJob("early", 2)
    job.made = {task: LoopTask(task, Program(lambda comm: None, ()), job._config) for task in range(2)}
    assert job._position().done == 0
    job.made[1].count, job.made[1].thread.is_done = Count(9, 9), True  # task 0 is a backup
    assert job._position().done == 9


def behind_a_bar(comm):
    x = 1.0
    for step in tqdm(comm.steps(8), desc="training", disable=comm.rank > 0 or None):
        x = 1.1 * x + step
    return x


def behind_a_bar_in_a_variable(comm):
    x = 1.0
    bar = auto.tqdm(comm.steps(8))
    for step in bar:
        x = 1.1 * x + step
        bar.set_postfix(x=x)
    return x


def behind_two_bars(comm):
    x = 1.0
    for outer in tqdm(comm.steps(2)):
        for step in track(comm.steps(4)):
            x = 1.1 * x + step + 4 * outer
    return x


def behind_a_bar_with_a_long_body():
    """Return a program whose bytecode needs more than one byte for the length of the loop."""
    names = {"tqdm": tqdm}
    lines = ["def program(comm):", "  x = 1.0", "  for step in tqdm(comm.steps(8)):", "    x = 1.1 * x + step"]
    exec("\n".join([*lines, *90 * ["    y = x + step"], "  return x"]), names)
    return names["program"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "program", [behind_a_bar, behind_a_bar_in_a_variable, behind_two_bars, behind_a_bar_with_a_long_body()]
)
@pytest.mark.parametrize("rehearse", [0, 1])
def test_a_progress_bar_may_pass_on_the_steps(program, rehearse):
    assert tg.run(program, progress="off", rehearse=rehearse) == pytest.approx(34.3588 + 1.1**8, abs=1e-4)


def until_a_bar_is_full(comm):
    steps = 0
    with tqdm(total=10) as bar:
        for _ in comm.steps():
            steps += 1
            bar.update(2)
            if bar.n >= bar.total:
                break
    return steps


def test_a_bar_goes_on_counting_after_a_restart():
    assert tg.run(until_a_bar_is_full, progress="off", rehearse=1) == 5


def numbered(comm):
    for _, _ in tenumerate(comm.steps(8)):
        pass


def counted(comm):
    for _, _ in enumerate(tqdm(comm.steps(8))):
        pass


def zipped(comm):
    bar = tqdm(comm.steps(8))
    for _, _ in zip("abc", bar, strict=False):
        pass


@pytest.mark.parametrize("program", [counted, numbered, zipped])
def test_what_counts_the_steps_of_a_bar_is_refused(program):
    with pytest.raises(tg.UsageError, match="the position of an enclosing enumerate, zip, .* would be lost"):
        tg.run(program, progress="off")
