"""A reader who types the tutorial gets what it shows."""

from __future__ import annotations

import os
import re
import shlex
import sys
import time
import uuid
from contextlib import ExitStack

import numpy as np
import pytest

from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER
from taskgraph.testing.spmd import RunningJob
from tests.helpers.pages import ROOT, blocks

BLOCKS = blocks(ROOT / "docs/start/tutorial.md")
(PROGRAM,) = [block.code for block in BLOCKS if block.language == "python"]
SESSION = "".join(block.code for block in BLOCKS if block.language == "console")
COMMANDS = re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", SESSION, re.MULTILINE)
LIMIT_S = 600

# These lines are the same in each run. The others have times, or the step at which something has happened.
RESULT = re.compile(r"^(?:mean square|wrote |OK: |\(\d+,\)).*", re.MULTILINE)

# The job in the background must still run when it is stopped, however short its steps are.
LAST_LINE_OF_STEP = " / comm.size\n"
LINGER = """\
    if os.path.exists("linger"):
        print("step", step, flush=True)
        time.sleep(0.1)
"""


def start(line, directory):
    """Start a command line as a shell would, with the taskgraph and the Python of this test."""
    words, home = shlex.split(line.removesuffix("> walk.log 2>&1 &")), directory / uuid.uuid4().hex
    (home / "tmp").mkdir(parents=True)
    env = {**mpirun.environment(os.environ, home / "tmp"), MARKER: home.name, "OMPI_MCA_mpi_yield_when_idle": "1"}
    while "=" in words[0]:
        env.update([words.pop(0).split("=", 1)])
    program = {"taskgraph": [sys.executable, "-m", "taskgraph"], "python": [sys.executable]}[words[0]]
    return RunningJob([*program, *words[1:]], env, home, directory)


def wait_for(file):
    deadline = time.monotonic() + LIMIT_S
    while not file.exists():
        assert time.monotonic() < deadline, f"no {file}"
        time.sleep(0.1)


def result_of_numpy(moves):
    spreads = []
    for rank in range(2):
        rng, x = np.random.default_rng(rank), np.zeros(10_000)
        for _ in range(2000 * moves):
            x += rng.normal(scale=0.01, size=x.size)
        spreads.append(np.mean(x**2))
    return f"{np.mean(spreads):.9f}"


def follow_the_tutorial(directory, program, commands):
    program = "import os, time\n" + program.replace(LAST_LINE_OF_STEP, LAST_LINE_OF_STEP + LINGER)
    (directory / "walk.py").write_text(program, encoding="utf-8")
    with ExitStack() as stack:
        for line, shown in commands:
            if line.endswith("&"):
                (directory / "linger").touch()
                in_background = stack.enter_context(start(line, directory))
                in_background.wait_for_line("^step 3$", LIMIT_S)
                wait_for(directory / "run.json")
                continue
            if "load_checkpoint" in line:
                (entry,) = directory.glob(".taskgraph-checkpoints/walk-*")
                line = re.sub(r"walk-\w+", entry.name, line)
            job = stack.enter_context(start(line, directory))
            if line.startswith("taskgraph stop"):
                assert in_background.finish(LIMIT_S).status == 75
                (directory / "linger").unlink()
            done = job.finish(LIMIT_S)
            assert (done.status, RESULT.findall(done.stdout)) == (0, RESULT.findall(shown)), f"{line}\n{done}"
            assert "may differ" not in done.stderr and "undid" not in done.stderr, done  # the program writes no file
            for event in "goes on at step [1-9]", "walk +running +2 ranks", "walk has stopped":
                assert not re.search(event, shown) or re.search(event, done.stdout + done.stderr), done
    assert len(RESULT.findall(SESSION)) >= 4
    assert not [path.name for path in directory.iterdir() if path.name.startswith((".taskgraph", "request", "answer"))]
    assert "resume at step" in (directory / "walk.html").read_text(encoding="utf-8")


def test_with_shorter_steps_the_commands_of_the_tutorial_give_the_result_of_numpy(tmp_path):
    result = result_of_numpy(moves=1)
    # The steps before the kill now take about a second, in which a slow machine may not find a snapshot worth its cost.
    paced = [(re.sub("(?=TASKGRAPH_FAULTS)", "TASKGRAPH_MAX_LOST_S=0.1 ", line), shown) for line, shown in COMMANDS]
    commands = [(line, re.sub(r"(?<=distance: )\S+", result, shown)) for line, shown in paced]
    follow_the_tutorial(tmp_path, PROGRAM.replace("range(100)", "range(1)"), commands)


@pytest.mark.soak
@pytest.mark.timeout(3 * LIMIT_S)
def test_the_commands_of_the_tutorial_print_the_results_that_it_shows(tmp_path):
    follow_the_tutorial(tmp_path, PROGRAM, COMMANDS)
