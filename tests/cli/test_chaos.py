"""The proof tool: what it takes for right, and that it finds what is not."""

from __future__ import annotations

import json
import os
import pickle
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from taskgraph.core.snapshots.samples import ProvenContent
from taskgraph.testing.chaos import draws
from taskgraph.testing.mpirun import command
from taskgraph.testing.proofs import Comparison, read
from tests.helpers.proofs import judge

ROOT = Path(__file__).parents[2]
GOSSIP = ROOT / "tests" / "programs" / "gossip.py"
LOST = "all copies of task 1 are lost: ranks 1, 2 held it"


def proof(directory, *lines):
    """Return the proof of three ranks on three hosts, two tasks, and these events: rank, event, its fields."""
    directory.mkdir()
    for rank in range(3):
        some = [("start", {"hosts": ["a", "b", "c"], "tasks": 2, "backups": 1})]
        some += [(event, fields) for of, event, fields in lines if of == rank]
        for _, fields in some:
            if "values" in fields:
                (directory / fields["values"]).write_bytes(pickle.dumps({"x": ProvenContent([("x", fields["x"])], "")}))
        text = "".join(json.dumps({"event": event, "job": 0, **fields}) + "\n" for event, fields in some)
        (directory / f"rank-{rank}.1.jsonl").write_text(text)
    return read(directory)


def state(rank, task, x, has_steps=False):
    fields = {"task": task, "generation": 0, "epochs": 5, "has_steps": has_steps}
    return rank, "state", {**fields, "digests": {"x": x}, "x": x, "values": f"{rank}.{task}.state"}


def end(rank, status=0, message=""):
    return rank, "end", {"status": status, "message": message}


@pytest.fixture
def reference(tmp_path):
    return proof(tmp_path / "reference", state(0, 0, "x"), state(1, 1, "y"), end(0), end(1), end(2))


OTHER = "task 1: x is <a text> without failures, <a text> with them"
KILLED = (1, "fault", {"fault": "kill rank=1 epoch=3 phase=compute", "point": "compute.end", "epoch": 3})


@pytest.mark.parametrize(
    ("lines", "verdict", "why"),
    [
        ([KILLED, state(0, 0, "x"), state(2, 1, "y"), end(0), end(2)], Comparison.RIGHT, ""),
        ([KILLED, state(0, 0, "x"), state(2, 1, "z"), end(0), end(2)], Comparison.WRONG, OTHER),
        (
            [KILLED, state(1, 1, "z"), state(2, 1, "y"), state(0, 0, "x"), end(0), end(2)],
            Comparison.WRONG,
            OTHER,
        ),
        ([KILLED, state(0, 0, "x"), end(0), end(2)], Comparison.WRONG, "no final state of tasks 1"),
        ([KILLED, end(0, 1, "bad"), end(2, 1, "bad")], Comparison.WRONG, "it ended with status 1: bad"),
        ([KILLED, state(0, 0, "x"), state(2, 1, "y"), end(0)], Comparison.WRONG, "ranks 2 did not reach the end"),
        ([KILLED], Comparison.WRONG, "no rank reached the end"),
        ([KILLED, end(0, 1, LOST), end(2, 1, LOST)], Comparison.LOST, LOST),
        ([KILLED, end(0, 1, LOST), end(2)], Comparison.WRONG, "ranks disagree on the end"),
        (
            [KILLED, state(1, 0, "x", True), state(2, 1, "y", True), end(2)],
            Comparison.LOST,
            "the result is lost: rank 1",
        ),
    ],
)
def test_a_run_with_failures_is_judged_by_the_one_without(tmp_path, reference, lines, verdict, why):
    found, said = judge(reference, proof(tmp_path / "run", *lines))
    assert found is verdict
    assert said.startswith(why)


def test_of_several_jobs_in_a_program_the_last_one_is_compared(tmp_path, reference):
    start = "start", {"hosts": ["a", "b", "c"], "tasks": 2, "backups": 1}
    last = [(rank, *start) for rank in range(3)] + [state(0, 0, "x"), state(1, 1, "y"), end(0), end(1), end(2)]
    lines = [(rank, event, {**fields, "job": 1}) for rank, event, fields in last]
    other = [(1, "state", {**state(1, 1, "z")[2], "values": "another"}), end(0, 3)]
    assert judge(reference, proof(tmp_path / "run", *other, *lines)) == (Comparison.RIGHT, "")


def test_a_job_that_wrote_nothing_has_no_proof(tmp_path):
    with pytest.raises(ValueError, match="did not start"):
        read(tmp_path)


def test_each_run_has_its_own_seed_so_that_it_can_be_repeated_alone(reference):
    many = list(draws(reference, 7, 5, (1, 3), hosts=True))
    assert [seed for seed, _ in many] == [7, 8, 9, 10, 11]
    assert list(draws(reference, 9, 1, (1, 3), hosts=True)) == [many[2]]


def test_the_first_fault_may_hit_within_a_move_if_the_job_makes_one(reference):
    def first_phases(proof):
        return {faults[0].phase.partition(".")[0] for _, faults in draws(proof, 0, 100, (1, 3), hosts=True)}

    moving, still = (replace(reference, generations=generations) for generations in ({1: 20.0}, {}))
    assert first_phases(moving) - first_phases(still) == {"recovery"}


def test_only_a_program_with_a_main_rank_is_killed_when_all_its_tasks_have_ended(reference):
    def phases(proof):
        return {fault.phase for _, faults in draws(proof, 0, 300, (1, 3), hosts=True) for fault in faults}

    assert phases(replace(reference, has_steps=True)) - phases(replace(reference, has_main_rank=False)) == {
        "commit.ending"
    }


def chaos(*words, env=()):
    """Run ``taskgraph chaos`` as a user does."""
    plain = {name: value for name, value in os.environ.items() if not name.startswith(("TASKGRAPH_", "OMPI_"))}
    return subprocess.run(
        [sys.executable, "-m", "taskgraph", "chaos", *map(str, words)],
        env=plain | {"PYTHONPATH": str(ROOT), "OMP_NUM_THREADS": "1", **dict(env)},
        capture_output=True,
        text=True,
        timeout=280,
    )


@pytest.mark.soak_except(1, 2, 3)
@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["nosuch", "x"], "Error: 'nosuch' cannot be run: No such file or directory"),
        (["./driver.py", "x"], "Error: './driver.py' cannot be run: Permission denied"),
        (
            [sys.executable, "driver.py"],
            "starts no MPI ranks: put a launcher before it, as in mpirun -n 4",
        ),
        (["sh", "driver.py"], "the job did not start"),
    ],
)
def test_a_command_that_starts_no_job_is_told_in_one_line(tmp_path, monkeypatch, words, said):
    monkeypatch.chdir(tmp_path)
    (tmp_path / "driver.py").write_text("")
    done = chaos("--", *words)
    assert done.returncode == 1, done
    assert done.stdout == ""
    (line,) = done.stderr.splitlines()
    assert said in line


@pytest.mark.soak
def test_a_launch_line_that_survives_nothing_is_refused():
    line = ["mpirun", "-n", "2", "--allow-run-as-root", "--oversubscribe", sys.executable]
    done = chaos("--", *line, ROOT / "tests" / "programs" / "waited.py", env={"TASKGRAPH_WAITER": "0"})
    assert done.returncode == 1 and "ends when one of its ranks dies, because TASKGRAPH_WAITER" in done.stderr, done


@pytest.mark.soak
def test_of_a_driver_that_fails_at_once_the_last_lines_are_shown():
    done = chaos("--", "mpirun", "--with-ft", "ulfm", "-n", "1", "--allow-run-as-root", sys.executable, "drivr.py")
    first, last = done.stderr.splitlines()
    assert first.endswith("; the last lines of its standard error:"), done
    assert "can't open file" in last and "drivr.py" in last, done


@pytest.mark.soak
def test_a_driver_survives_kills_of_ranks_and_hosts_with_the_same_result(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    hosts = {"TASKGRAPH_RANKS_PER_HOST": "2", "TASKGRAPH_BACKUPS": "1"}
    launch = command(6, [str(GOSSIP), "--epochs", "12"], ulfm=True)
    options = ["--runs", 2, "--seed", 41, "--kills", "1-3", "--hosts", "--output", "gossip-out"]
    done = chaos(*options, "--", *launch, env=hosts)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "9 tasks on 6 ranks of 3 hosts, 12 epochs" in done.stdout
    assert len(re.findall(r"kill-host rank", done.stdout)) == 2
    assert len(re.findall(r"kill rank", done.stdout)) == 3
    assert "0 wrong, 0 hung, 0 left something behind" in done.stdout


DRIVER = """
import os, pickle, sys, time, numpy as np, taskgraph as tg

class Mine(tg.Task):
    def init(self, framework):
        self.id = framework.task_id
        self.x = framework.protect("x", np.zeros((2, 3)))
        self.seen = {"calls": 0}
        framework.protect("seen", save=lambda: pickle.dumps(self.seen), load=self.load)
        self.counted = tg.scratch([])  # so a task that is made anew counts from 0 again

    calls = property(lambda self: len(self.counted))

    def load(self, data):
        self.seen = pickle.loads(data)

    def set_epoch(self, ctx, epoch):
        self.epoch = epoch
        ctx.compose(self.step)

    def step(self, ins, outs):
        self.x += 1
        self.counted.append(1)
        STEP

    def exit(self):
        EXIT

job = tg.Job("mine", num_tasks=2, epochs=8, protect_every=1)
job.set_task_builder(lambda task: Mine())
sys.exit(job.start())
"""


def driver(path, step="", at_exit="pass"):
    """Write a driver that does so."""
    path.write_text(DRIVER.replace("STEP", step).replace("EXIT", at_exit))
    return command(2, [str(path)], ulfm=True)


def test_what_was_left_unprotected_is_found_in_state_lines_and_files_and_named(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    env = {"TASKGRAPH_STRICT": "0"}  # a survivor that has finished the epoch would notice the loss
    step = "self.x[1, 2] = self.calls"
    at_exit = """if self.id == 0:
            print(f"{self.calls} calls in {time.time()} s")
            open("calls.csv", "w").write(f"task,calls\\n0,{self.calls}\\n")"""
    (tmp_path / "calls.csv").write_text("of an earlier run")
    launch = driver(tmp_path / "spoilt.py", step, at_exit)
    options = ["--output", "calls.csv", "--ignore", r"in .* s", "--keep", tmp_path / "kept"]
    done = chaos("--faults", "kill rank=0 epoch=4", *options, "--", *launch, env=env)
    assert done.returncode == 1, done.stdout + done.stderr
    assert "task 0: x[1, 2] is 8.0 without failures, 4.0 with them (1 of 6 elements differ)" in done.stdout
    assert "printed lines differ:\n       - 8 calls\n       + 4 calls" in done.stdout
    assert "calls.csv differs in line 2:\n       - 0,8\n       + 0,4" in done.stdout
    assert "two runs without failures agree" in done.stdout
    assert (tmp_path / "calls.csv").read_text() == "of an earlier run"
    (kept,) = (tmp_path / "kept").iterdir()
    assert "TASKGRAPH_FAULTS='kill rank=0 epoch=4'" in kept.read_text()


@pytest.mark.soak
def test_a_driver_that_does_something_else_each_time_is_told_so_once(tmp_path):
    launch = driver(tmp_path / "timed.py", "self.x[1, 2] = time.time()")
    done = chaos("--runs", 9, "--", *launch)
    assert done.returncode == 1
    assert done.stdout.count("WRONG") == 1
    assert re.search(r"two runs without failures differ too:\n +task 0: x\[1, 2\] is [\d.]+ without", done.stderr), done


@pytest.mark.soak
def test_equal_objects_are_right_and_what_libraries_leave_is_a_remark(tmp_path):
    step = """self.seen.setdefault("words", set()).update(["even", "odd", "prime"][: self.epoch])
        self.seen[f"epoch {self.epoch}"] = self.seen.pop("calls")
        self.seen["calls"] = 1"""
    launch = driver(tmp_path / "objects.py", step, 'open(os.environ["TMPDIR"] + "/compiled", "w")')
    done = chaos("--faults", "kill rank=1 epoch=4", "--", *launch)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "(libraries left compiled in TMPDIR)" in done.stdout
