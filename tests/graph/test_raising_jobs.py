"""A job whose task raises an exception tries again, or leaves a replay."""

import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import taskgraph as tg
from taskgraph.testing import spmd

ROOT = Path(__file__).parents[2]
RAISING, RELEASED = ROOT / "tests/programs/raising_graph.py", ROOT / "tests/released"


def python(directory, *words, typed="", **env):
    command, streams = [sys.executable, *map(str, words)], {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    return subprocess.run(
        command, cwd=directory, env=os.environ | env, input=typed, text=True, timeout=90, check=False, **streams
    )


def replay(directory, output, *flags, typed="", text=""):
    """Run the command that a job has printed, with the `text` that it does not show."""
    (command,) = re.findall(r"to replay .*: taskgraph replay (.*)", output.replace("<a text>", text))
    return python(directory, "-m", "taskgraph", "replay", *flags, *shlex.split(command), typed=typed)


def run(mpirun, directory, arguments, **options):
    env = {f"TASKGRAPH_{name.upper()}": str(value) for name, value in ({"protect_every": 5} | options).items()}
    return mpirun.run(RAISING, ranks=3, args=arguments.split(), env=env, cwd=directory, ulfm="die" in arguments)


def assert_as_undisturbed(directory, stdout):
    """The result, the calls of on_commit and the log are those of a run without errors."""
    log = (directory / "log.csv").read_text()
    calm = python(directory, RAISING).stdout
    assert sorted(stdout.splitlines()) == sorted(re.findall(r"(?m)^(?:called|result) .*", calm))
    assert log == (directory / "log.csv").read_text()


@pytest.mark.soak
def test_the_manual_leads_from_a_bad_row_to_the_debugger_and_to_the_result(mpirun, tmp_path):
    page = (ROOT / "docs/graphs/replay.md").read_text().replace("/home/me", str(tmp_path))
    program = Path(shutil.copy(ROOT / "examples/bad_row.py", tmp_path))
    failed = mpirun.run(program, ranks=8, cwd=tmp_path, timeout_s=120)
    assert failed.status == 1, failed
    assert re.search(r"taskgraph: to replay .*\.replay", page)[0] in failed.stderr
    assert "rank 5, task 5, epoch 37: ValueError" in failed.stderr

    command, typed, answer = re.search(r"(?s)\$ (taskgraph replay .*?)\n.*\(Pdb\) (.*?\n)(.*?\n)", page).groups()
    debugged = python(tmp_path, "-X", "importtime", "-m", *command.split(), typed=typed)
    assert debugged.returncode == 1
    assert "the real run raised the same error" in debugged.stdout
    assert f"(Pdb) {answer}" in debugged.stdout
    assert not re.search(r"mpi4py\.MPI|etcd3", debugged.stdout)

    line = "area, price = self.rows[row]\n"
    program.write_text(program.read_text().replace(line, f"{line}            if price < 0: breakpoint(); continue\n"))
    edited = replay(tmp_path, failed.stderr, "--profile", typed="p row\ncontinue\n")
    assert edited.returncode == 0, edited.stdout
    assert all(text in edited.stdout for text in ("(Pdb) 373", "(differentiate)", "did not raise the error"))
    resumed = python(tmp_path, program, PYTHONBREAKPOINT="0").stdout
    assert "goes on at epoch" in resumed and "power of 0.9" in resumed


@pytest.mark.soak_except(0)
@pytest.mark.parametrize(
    ("arguments", "options"),
    [
        ("--tasks 0 1 2 3 4 5", {"lookahead": 8, "seed": 7, "retries": 1}),
        ("--tasks 0 1 2 3 4 5 --where set_epoch", {"protect_every": "auto"}),
        ("--where update", {"backups": 1, "ranks_per_host": 1, "lazy_backups": 1}),
    ],
)
def test_one_of_the_tasks_that_fail_leaves_a_replay_with_its_error(mpirun, tmp_path, arguments, options):
    failed = run(mpirun, tmp_path, f"--epochs 18 {arguments}", checkpoint="saved", **options)
    assert failed.status == 1 and failed.stderr.count("Traceback") == 1, failed
    assert failed.stderr.count("taskgraph: retry") == options.get("retries", 0)
    replayed = replay(tmp_path, failed.stderr, text=arguments.split()[-1]).stdout
    assert "raised the same error" in replayed and "difference" not in replayed


@pytest.mark.soak
@pytest.mark.parametrize(
    ("then", "options", "message"),
    [
        ("pass", {}, "the error did not recur"),
        ("die", {}, "the error did not recur"),
        ("end", {}, "the rerun ended before the epoch of the error"),
        ("hang", {"replay_timeout_s": 2, "abort_grace_s": 1}, "not finished within replay_timeout_s=2"),
        ("hang", {"replay": 0}, "the work so far is saved"),
    ],
)
def test_recording_changes_neither_the_error_nor_the_checkpoint(mpirun, tmp_path, then, options, message):
    failed = run(mpirun, tmp_path, f"--epochs 18 --then {then}", checkpoint="saved", **options)
    assert failed.status and message in failed.stderr, failed
    assert "task 3, epoch 18: MemoryError: no room (status 1)" in failed.stderr
    assert tg.load_checkpoint(tmp_path / "saved").epoch == 15
    resumed = python(tmp_path, RAISING, TASKGRAPH_CHECKPOINT="saved").stdout
    assert_as_undisturbed(tmp_path, failed.stdout + re.sub(r"(?m)^(?!called|result).*\n", "", resumed))


@pytest.mark.soak
@pytest.mark.parametrize(
    ("arguments", "options", "last"),
    [
        ("--epochs 18 --then die", {}, "retry 1 rolls back to epoch 15"),
        ("--epochs 0 12 29 --then pass", {"lookahead": 8}, "retry 1 (after 2 for earlier errors)"),
        ("--epochs 18 --then pass --where set_epoch", {"protect_every": "auto", "checkpoint": "saved"}, "retry 1"),
    ],
)
def test_a_retry_has_the_bits_of_a_calm_run_also_if_a_rank_dies_in_it(mpirun, tmp_path, arguments, options, last):
    done = run(mpirun, tmp_path, arguments, retries=1, **options)
    assert done.status == 0 and last in done.stderr, done
    assert ("takes over" in done.stderr) == ("die" in arguments)
    assert_as_undisturbed(tmp_path, done.stdout)


@pytest.mark.soak
@pytest.mark.parametrize(
    "arguments", ["--error exit", "--error usage", "--where callback", "--unprotected 3", "--unprotected 5"]
)
def test_what_a_retry_cannot_mend_ends_the_job(mpirun, tmp_path, arguments):
    failed = run(mpirun, tmp_path, f"--epochs 18 --then pass {arguments}", retries=3, checkpoint="saved")
    assert failed.status == (3 if "exit" in arguments else 1), failed
    assert "rank 1, task 3" in failed.stderr and "the work so far is saved" in failed.stderr, failed


@pytest.mark.soak
@pytest.mark.parametrize("every", ["auto", "5"])
def test_a_death_and_a_stop_are_handled_while_a_retry_waits(tmp_path, every):
    env = {"TASKGRAPH_RETRIES": "1", "TASKGRAPH_CHECKPOINT": "saved", "TASKGRAPH_PROTECT_EVERY": every}
    arguments = ["--epochs", "18", "--pause", "3600"]
    with spmd.start(RAISING, ranks=3, args=arguments, env=env, cwd=tmp_path, ulfm=True) as job:
        job.wait_for_line("retry 1 rolls back")
        ranks = job.ranks()
        os.kill(ranks[0], signal.SIGKILL)
        job.wait_for_line("takes over")
        os.kill(ranks[2], signal.SIGUSR1)
        stopped = job.finish(60)
    assert "(status 75)" in stopped.stderr, stopped
    assert (tmp_path / "reached-3-18").read_text() == "."
    resumed = python(tmp_path, RAISING, TASKGRAPH_CHECKPOINT="saved").stdout
    assert re.search(r"(?m)^result .*", resumed)[0] in python(tmp_path, RAISING).stdout


@pytest.mark.soak
def test_a_requested_replay_spans_a_lookahead_and_a_retry(mpirun, tmp_path):
    done = run(mpirun, tmp_path, "--epochs 18 --then pass", retries=1, lookahead=8, replay="3:12-22")
    assert "66 values compared: the same bits" in replay(tmp_path, done.stderr, text="pass").stdout
    assert_as_undisturbed(tmp_path, done.stdout)


@pytest.mark.soak
@pytest.mark.torch
def test_a_task_of_a_trainer_is_replayed(mpirun, tmp_path):
    env = {"TASKGRAPH_REPLAY": "1:4-6", "TASKGRAPH_STRICT": "0", "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    done = mpirun.run(RELEASED / "programs/graph_trainer.py", ranks=2, env=env, cwd=tmp_path)
    assert "NOT PROTECTED" not in done.stderr
    replayed = replay(tmp_path, done.stderr)
    assert replayed.returncode == 0 and "the same bits" in replayed.stdout, replayed.stdout


@pytest.mark.soak
@pytest.mark.parametrize("sample", sorted(RELEASED.glob("replays/*.replay")), ids=lambda path: path.stem)
def test_a_replay_of_each_released_format_has_the_same_bits(tmp_path, sample):
    replayed = python(tmp_path, "-m", "taskgraph", "replay", "--trust", sample, RELEASED / "programs/graph_delays.py")
    assert replayed.returncode == 0 and "12 values compared: the same bits" in replayed.stdout, replayed.stdout


@pytest.mark.soak_except(0)
@pytest.mark.torch
@pytest.mark.parametrize(("optimizer", "values"), [("divided", 52), ("whole", 28)])
def test_a_replay_of_the_first_graph_of_the_trainer_has_the_same_bits(tmp_path, optimizer, values):
    sample, program = RELEASED / f"replays/trainer/{optimizer}.replay", RELEASED / "programs/trainer_replayed.py"
    replayed = python(tmp_path, "-m", "taskgraph", "replay", "--trust", sample, program, optimizer)
    assert replayed.returncode == 0 and f"{values} values compared: the same bits" in replayed.stdout, replayed.stdout


@pytest.mark.soak
def test_the_jobs_before_that_of_a_replay_run_and_the_code_after_it_does_not(mpirun, tmp_path):
    program, env = ROOT / "tests/programs/random_graph.py", {"TASKGRAPH_REPLAY": "2:15-25"}
    done = mpirun.run(program, ranks=3, args=["--seeds", 3, 4], env=env, cwd=tmp_path)
    replayed = replay(tmp_path, re.search(r"to replay .*random-4.*", done.stderr)[0])
    assert replayed.returncode == 0 and "the same bits" in replayed.stdout, replayed.stdout
    assert re.findall(r"(?m)^seed \d", replayed.stdout) == ["seed 3"]
