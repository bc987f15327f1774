"""Real jobs, seen and steered by ``status``, ``top``, ``save``, ``stop`` and ``stacks``."""

import json
import os
import pty
import re
import select
import signal
import subprocess
import sys
import time
import uuid
from pathlib import Path

import pytest
from click.testing import CliRunner

from taskgraph.cli.main import main
from taskgraph.core.record.format import decode
from taskgraph.core.record.stragglers import find_stragglers
from tests.helpers.supervised import LIMIT_S, kill_launcher, supervised

PROGRAM = Path(__file__).parents[1] / "programs" / "uneven.py"
KINDS = ["steps", "run", "graph"]
ENDLESS = 1_000_000


@pytest.fixture
def name():
    return f"uneven-{uuid.uuid4().hex[:8]}"


@pytest.fixture
def env(name):
    return {"TASKGRAPH_NAME": name, "TASKGRAPH_PROGRESS": "lines"}


@pytest.fixture
def login_node(tmp_path):
    """The environment of a machine that shares only the disk with the job."""
    (tmp_path / "elsewhere").mkdir()
    return {"TASKGRAPH_DIRECTORY": str(tmp_path / "elsewhere")}


def command(*words, env=None):
    return CliRunner().invoke(main, list(map(str, words)), env=env, catch_exceptions=False)


def top_when(job, holds, env=None):
    """Return what ``top --json`` says of a job, once a condition holds."""
    deadline = time.monotonic() + LIMIT_S
    while time.monotonic() < deadline:
        done = command("top", "--json", job, env=env)
        if done.exit_code == 0 and holds(seen := json.loads(done.stdout)):
            return seen
        time.sleep(0.3)
    raise AssertionError(done.output)


def is_well_sampled(seen):
    return all(rank["time"]["samples"] >= 300 for rank in seen["ranks"])


@pytest.mark.soak_except(0)
@pytest.mark.parametrize("kind", KINDS)
def test_a_job_is_watched_saved_and_stopped_from_a_login_node_and_its_record_goes_on(
    kind, tmp_path, name, env, login_node
):
    store, kept = tmp_path / "store", tmp_path / "run.json"
    env |= {"TASKGRAPH_RANKS_PER_HOST": "2", "TASKGRAPH_CHECKPOINT": str(store), "TASKGRAPH_CHECKPOINT_EVERY": "1h"}
    arguments = [kind, 1000, "--slow", 2, "--slower", 4, "--step-s", 0.1, "--until", tmp_path / "hurry"]
    with supervised(arguments, ranks=4, program=PROGRAM, env=env) as job:
        seen = top_when(
            store, lambda seen: seen["left_s"] and (seen["stragglers"] or {}).get("ranks") == [2], login_node
        )
        assert (seen["state"], seen["num_hosts"]) == ("running", 2)
        assert [rank["tasks"] for rank in seen["ranks"]] == [[[at, at + 1]] for at in range(4)]
        assert name in command("status").stdout and name not in command("status", env=login_node).stdout
        assert "uneven.py" in command("stacks", store, env=login_node).stdout
        saved = re.search(r"(\d+) is saved", command("save", store, env=login_node).stdout)
        stopped = re.search(r"has stopped: \w+ (\d+) is saved", command("stop", store, env=login_node).stdout)
        done = job.finish(LIMIT_S)
    assert seen["step"] <= int(saved[1]) <= int(stopped[1]) and done.status == 75, done
    assert re.search(r"taskgraph: .* in total: \d+ % computing", done.stderr), done
    assert "is not running: it has stopped" in command("save", store).output

    (tmp_path / "hurry").touch()
    with supervised(arguments, ranks=4, program=PROGRAM, env=env, options=["--record", str(kept)]) as job:
        assert job.finish(LIMIT_S).status == 0
    record = decode(kept.read_bytes())
    assert (record.id, record.state, record.position.done) == (seen["id"], "finished", 1000)
    assert {int(saved[1]), int(stopped[1]), 1000} <= {
        event.step for event in record.events if event.kind == "checkpoint"
    }
    assert [event.kind for event in record.events].count("resume") == 1
    assert (record.variables[0].name, record.variables[0].num_tasks) == ("field", 4)
    assert len(record.channels) == 4 * (kind == "graph")
    assert not list(store.glob("*/re*")) and not list(store.glob("*/answer*"))


@pytest.mark.soak
@pytest.mark.parametrize("slow", [[], [2]], ids=["even", "uneven"])
@pytest.mark.parametrize("kind", KINDS)
def test_under_mpirun_top_and_the_closing_lines_name_a_slow_rank_and_no_other(kind, slow, mpirun, name, env):
    job = mpirun.start(PROGRAM, ranks=4, args=[kind, 60, "--step-s", 0.2, "--slow", *slow], env=env)
    seen = top_when(name, is_well_sampled)
    refused = command("stop", name)
    done = job.finish(LIMIT_S)
    assert (seen["stragglers"] or {"ranks": []})["ranks"] == slow
    assert re.findall(r"rank (\d) on host \S+ keeps the others waiting", done.stderr) == list(map(str, slow)), done
    assert re.search(r"s in total: \d+ % computing, \d+ % waiting, \d+ % saving\n", done.stderr), done
    assert refused.exit_code == 1 and "has no checkpoint location" in refused.output


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS)
def test_the_record_and_the_progress_line_go_on_after_a_relaunch(kind, tmp_path, name, env):
    env |= {"TASKGRAPH_RANKS_PER_HOST": "1", "TASKGRAPH_BACKUPS": "1"}
    with supervised([kind, ENDLESS, "--tasks", 3], ranks=3, program=PROGRAM, env=env) as job:
        before = top_when(name, lambda seen: seen["step"] > 40)
        kill_launcher(job)
        job.wait_for_line("goes on", LIMIT_S)
        after = top_when(name, lambda seen: seen["failures"] and seen["step"] > before["step"])
        job.wait_for_line(rf"(?:step|epoch) [1-9]\d\d+ of {ENDLESS}", LIMIT_S)
        job.kill(signal.SIGTERM)
        done = job.finish(LIMIT_S)
    assert (after["id"], after["failures"]) == (before["id"], 1) and after["time"]["lost_s"] > 0
    assert not re.search(r"(step|epoch) 0 of", done.stderr.partition("launching it again")[2]), done


@pytest.mark.soak
def test_another_host_goes_on_with_the_record_when_that_of_its_rank_is_lost(mpirun, tmp_path, env):
    env |= {"TASKGRAPH_RANKS_PER_HOST": "2", "TASKGRAPH_BACKUPS": "1", "TASKGRAPH_RECORD": str(tmp_path)}
    faults = {"TASKGRAPH_FAULTS": "kill rank=0 step=120; kill rank=1 step=120"}
    done = mpirun.run(PROGRAM, ranks=4, args=["run", 140], env=env | faults, ulfm=True)
    record = decode(next(tmp_path.glob("*/record.json")).read_bytes())
    assert (record.state, [rank.is_live for rank in record.ranks]) == ("finished", [False, False, True, True]), done
    assert record.history[0].steps < 20 and record.history[-1].steps == 140
    assert "generation" in dict(record.events[[one.kind for one in record.events].index("failure")].details)
    assert "generation" not in done.stderr and "of time lost" in done.stderr


@pytest.mark.soak
@pytest.mark.parametrize("kind", ["steps", "run"])
def test_a_long_boundary_is_named_with_the_largest_variables(kind, mpirun, tmp_path, env):
    env |= {"TASKGRAPH_CHECKPOINT": str(tmp_path), "TASKGRAPH_CHECKPOINT_EVERY": "1s"}
    done = mpirun.run(PROGRAM, ranks=2, args=[kind, 60, "--tasks", 2, "--save-s", 2.1], env=env, timeout_s=LIMIT_S)
    assert re.search(r"saving the state at step \d+ took [\d.]+ s; the largest variables are field \(", done.stderr), (
        done
    )


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS)
def test_millions_of_steps_leave_memory_and_record_flat(kind, mpirun, tmp_path, name, env):
    env |= {"TASKGRAPH_RECORD": str(tmp_path / "run.json")}
    job = mpirun.start(PROGRAM, ranks=1, args=[kind, 10**12, "--step-s", 0, "--tasks", 1], env=env)
    early = top_when(name, lambda seen: seen["step"] > 100_000 and seen["running_s"] > 3)
    late = top_when(name, lambda seen: seen["step"] > early["step"] + 1_000_000)
    job.kill(signal.SIGTERM)
    job.finish(LIMIT_S)
    assert late["ranks"][0]["memory_bytes"] - early["ranks"][0]["memory_bytes"] < 2 << 20
    assert (tmp_path / "run.json").stat().st_size < 64 << 10


@pytest.mark.soak
def test_a_save_that_fails_says_why_and_the_job_goes_on(mpirun, tmp_path, name, env):
    env |= {"TASKGRAPH_CHECKPOINT": str(tmp_path / "store"), "TASKGRAPH_CHECKPOINT_EVERY": "100000"}
    job = mpirun.start(PROGRAM, ranks=2, args=["graph", ENDLESS, "--tasks", 2], env=env)
    top_when(name, lambda seen: seen["step"])
    assert "is saved" in command("save", name).stdout  # long before the epoch that the option names
    (tmp_path / "store").rename(tmp_path / "away")
    (tmp_path / "store").touch()
    refused = command("save", name)
    assert refused.exit_code == 1 and "continues without that checkpoint" in refused.output
    assert top_when(name, lambda seen: seen["checkpoint_failure"])["state"] == "running"
    (tmp_path / "store").unlink()
    assert "has stopped" in command("stop", name).stdout
    assert job.finish(LIMIT_S).status == 75


@pytest.mark.soak
def test_stacks_come_while_the_rank_with_the_record_holds_the_gil(mpirun, tmp_path, name, env):
    program = tmp_path / "stuck.py"
    program.write_text(
        "import time, taskgraph as tg\nfrom mpi4py import MPI\n"
        "for step in tg.steps(100):\n    time.sleep(0.02)\n"
        "    if step == 50 and MPI.COMM_WORLD.rank == 0: print('stuck', flush=True); sum(range(10**15))\n"
        "    MPI.COMM_WORLD.Barrier()\n"
    )
    job = mpirun.start(program, ranks=3, env=env)
    job.wait_for_line("^stuck$")
    stacks = command("stacks", name).stdout
    job.kill(signal.SIGTERM)
    job.finish(LIMIT_S)
    assert re.fullmatch(r"rank 0:\n.*line 5.*\nranks 1, 2:\n.*line 6.*\n", stacks)


@pytest.mark.soak
@pytest.mark.parametrize("kind", KINDS)
def test_a_busy_job_survives_any_number_of_looks_at_its_stacks(kind, mpirun, name, env):
    job = mpirun.start(PROGRAM, ranks=4, args=[kind, 10**12, "--step-s", 0.001, "--spin"], env=env)
    top_when(name, lambda seen: seen["step"])
    for _ in range(40):
        assert re.findall(r"^ranks? (.*):", stacks := command("stacks", name).stdout, re.MULTILINE), stacks
        assert "answer" not in stacks and "respond" not in stacks
    assert not job.wait(0)
    job.kill(signal.SIGTERM)
    job.finish(LIMIT_S)


@pytest.mark.soak
def test_top_follows_a_job_on_a_terminal_until_q_is_pressed(mpirun, name, env):
    job = mpirun.start(PROGRAM, ranks=2, args=["steps", ENDLESS], env=env)
    top_when(name, lambda seen: seen["step"])
    ours, its = pty.openpty()
    words, shown = [sys.executable, "-m", "taskgraph", "top", name], ""
    with subprocess.Popen(words, stdin=its, stdout=its, env=os.environ | {"TERM": "xterm"}) as top:
        try:
            while len(set(re.findall(r"(\d+) of 1,000,000", shown))) < 3:
                assert select.select([ours], [], [], LIMIT_S)[0], shown
                shown += os.read(ours, 1 << 16).decode(errors="replace")
            os.write(ours, b"q")
            while top.poll() is None:
                shown += (
                    os.read(ours, 1 << 16).decode(errors="replace") if select.select([ours], [], [], 0.1)[0] else ""
                )
        finally:
            top.kill()
            os.close(ours)
            os.close(its)
    job.kill(signal.SIGTERM)
    job.finish(LIMIT_S)
    assert top.returncode == 0 and shown.count("\x1b[?1049h") == 1


@pytest.mark.soak
def test_a_job_that_is_not_watched_has_no_record_and_no_closing_lines(mpirun, name, env):
    job = mpirun.start(PROGRAM, ranks=2, args=["steps", 60], env=env | {"TASKGRAPH_WATCH": "off"})
    while not job.wait(0.5):
        assert name not in command("status").stdout
    assert "in total" not in job.finish(LIMIT_S).stderr


@pytest.mark.soak
def test_a_rank_that_computes_in_python_with_short_steps_is_not_taken_for_waiting(mpirun, tmp_path, env):
    env |= {"TASKGRAPH_RECORD": str(tmp_path / "run.json")}
    mpirun.run(PROGRAM, ranks=2, args=["steps", 1500, "--step-s", 0.002, "--spin", "--slow", 1], env=env)
    record = decode((tmp_path / "run.json").read_bytes())
    assert record.time.share(record.time.computing_s) > 0.3
    assert find_stragglers(record.ranks) is None or find_stragglers(record.ranks).ranks == (1,)
