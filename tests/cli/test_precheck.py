"""``taskgraph run --check`` verifies a program once, before its job starts."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
import textwrap

import pytest
from test_check import GRAPH

from tests.helpers.scripts import LIMIT_S, files_in, run, start, write
from tests.loops.steps.test_repeated_step import SELDOM

WALK = """
    import ctypes
    libc, rng, u = ctypes.CDLL(None), np.random.default_rng(comm.rank), np.zeros(20)
    log = open(f"log{comm.rank}", "a")
    for step in tg.steps(30, OPTIONS):
        stop_at(25, step)
        u += comm.allreduce(rng.random(20))
        EXTRA
        print(step, u[0], file=log, flush=True)
    say(u.sum())
"""
ONLY_CHECKED = (
    "not verified: no step was repeated and compared after the resume. "
    "The program has passed a check, but that covers only its first steps"
)
CHECKING = "checking that the program can be resumed"


def walk(folder, extra="pass", options=""):
    return write(folder, WALK.replace("EXTRA", extra).replace("OPTIONS", options))


def last_line(done):
    return [line for line in done.stderr.splitlines() if line.startswith("taskgraph: ")][-1].removeprefix("taskgraph: ")


def taskgraph(folder, *words):
    command = [sys.executable, "-m", "taskgraph", *words]
    return subprocess.run(command, cwd=folder, capture_output=True, text=True, timeout=LIMIT_S)


def stopping_by_itself(folder, **given):
    """Return a script that stops at step 25 once. A variable that told it so would be an input of its verdict."""
    script = walk(folder, **given)
    stop = "step == 25 and comm.rank == 0 and once('stop') and os.kill(os.getpid(), signal.SIGUSR1)"
    script.write_text(script.read_text().replace("stop_at(25, step)", stop))
    return script


def test_the_verdict_is_remembered_for_the_requeue_and_the_check_leaves_no_trace_in_the_files(tmp_path):
    script, flags = stopping_by_itself(tmp_path), ["--check", "--checkpoint", "saved"]
    first = run(script, flags=flags)
    assert first.status == 75, first
    assert "taskgraph: verified: the program has passed a check of 10 steps" in first.stderr, first
    second = run(script, flags=flags)
    assert (second.status, CHECKING in second.stderr) == (0, False), second
    assert last_line(second) == ONLY_CHECKED
    assert [line.split()[0] for line in (tmp_path / "log1").read_text().splitlines()] == list(map(str, range(30)))
    for command in ("list", "verify"):
        listing = taskgraph(tmp_path, "checkpoint", command, "saved")
        assert (listing.returncode, "verdict" in listing.stdout + listing.stderr) == (0, False), listing


@pytest.mark.soak
def test_a_new_run_is_checked_again_only_after_an_edit(tmp_path):
    script = walk(tmp_path, options="checkpoint=str('saved')")  # only running the program shows this place
    checks = []
    for edit in ("", "", "# edited\n"):
        script.write_text(script.read_text() + edit)
        done = run(script, ranks=1, flags=["--check"])
        assert (done.status, "taskgraph: verified" in done.stderr) == (0, True), done
        checks.append(CHECKING in done.stderr)
    assert checks == [True, False, True]


@pytest.mark.soak
def test_a_program_that_loses_state_on_one_rank_does_not_start(tmp_path):
    done = run(walk(tmp_path, "u += comm.rank * libc.rand()"), flags=["--check"])
    assert (done.status, done.stdout, files_in(tmp_path)) == (1, "", {}), done
    assert last_line(done).startswith("NOT PROTECTED: the check found that a resume changes u"), done


@pytest.mark.soak
@pytest.mark.parametrize("options", ["checkpoint='saved'", "checkpoint=str('saved')"])
def test_an_unfinished_run_is_not_checked_and_its_last_line_has_a_command_that_verifies_it(tmp_path, options):
    script = stopping_by_itself(tmp_path, options=options)
    script.write_text(script.read_text().replace("step == 25 and", "step in (23, 26) and").replace("'stop'", "step"))
    assert run(script, ranks=1).status == 75
    second = run(script, ranks=1, flags=["--check"])
    assert (second.status, CHECKING in second.stderr, "unfinished run" in second.stderr) == (75, False, True), second
    verdict, _, command = last_line(second).partition(". To check the program, run: taskgraph ")
    assert verdict == "not verified: no step was repeated and compared after the resume", second
    assert taskgraph(tmp_path, *shlex.split(command)).returncode == 0
    assert last_line(run(script, ranks=1)) == ONLY_CHECKED


@pytest.mark.soak
def test_a_timer_that_the_check_ignores_does_not_revoke_its_verdict_in_a_job_without_checkpoints(tmp_path):
    step = "began = time.time(); step == 25 and die_once(rank=0); lag = time.time() - began; lag"
    script = write(tmp_path, SELDOM + WALK.replace("EXTRA", step).replace("OPTIONS", ""))
    done = run(script, ranks=1, flags=["--check-ignore", "lag"])
    assert (done.status, last_line(done).partition(":")[0]) == (0, "verified"), done


@pytest.mark.soak
def test_a_job_starts_as_not_verified_if_the_budget_is_too_short_and_does_not_try_again(tmp_path):
    script = walk(tmp_path, "'TASKGRAPH_CHECK' in os.environ and time.sleep(100)")
    first, second = (run(script, ranks=1, flags=["--check-budget", "3"], checkpoint="saved") for _ in range(2))
    for done in (first, second):
        assert (done.status, "not verified: the check could not compare a single step" in done.stderr) == (0, True)
    assert CHECKING not in second.stderr


@pytest.mark.soak
def test_the_warning_of_a_time_limit_ends_the_check_and_restores_the_files(tmp_path):
    script = walk(tmp_path, "if step == 3: os.kill(int(open('pid').read()), signal.SIGUSR1); time.sleep(99)")
    (tmp_path / "log0").write_text("old")
    with start(script, ranks=1, flags=["--check"], checkpoint="saved") as job:
        (tmp_path / "pid").write_text(str(job.pid))
        done = job.finish(LIMIT_S)
    assert (done.status, (tmp_path / "log0").read_text()) == (75, "old"), done


@pytest.mark.soak
def test_slow_steps_get_a_shorter_check(tmp_path):
    script = walk(tmp_path, "'TASKGRAPH_CHECK' in os.environ and time.sleep(2)")
    done = run(script, ranks=1, flags=["--check-budget", "55"])
    assert re.search(r"verified: the program has passed a check of [1-6] steps? ", done.stderr), done


@pytest.mark.soak
@pytest.mark.parametrize(("value", "status"), [("self.rng.random()", 0), ("ctypes.CDLL(None).rand()", 1)])
def test_a_graph_is_checked_in_one_process(tmp_path, value, status):
    (tmp_path / "graph.py").write_text(textwrap.dedent(GRAPH.format(value)))
    done = run(tmp_path / "graph.py", flags=["--check"])
    assert (done.status, ("NOT PROTECTED" if status else "taskgraph: verified") in done.stderr) == (status, True), done
