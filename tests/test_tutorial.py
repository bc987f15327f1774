"""A reader who types the tutorial gets what it shows."""

from __future__ import annotations

import os
import re
import shlex
import sys
import time
import uuid
from contextlib import ExitStack

import pytest

from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER
from taskgraph.testing.spmd import RunningJob
from tests.helpers.pages import ROOT, blocks

BLOCKS = blocks(ROOT / "docs/start/tutorial.md")
SESSION = "".join(block.code for block in BLOCKS if block.language == "console")
COMMANDS = re.findall(r"^\$ (.*)\n((?:(?!\$ ).*\n)*)", SESSION, re.MULTILINE)
LIMIT_S = 600

# These lines are the same in each run. The others have times, or the step at which something has happened.
RESULT = re.compile(r"^(?:mean square|wrote |OK: |\(\d+,\)).*", re.MULTILINE)


def start(line, directory):
    """Start a command line as a shell would, with the taskgraph and the Python of this test."""
    words, home = shlex.split(line.removesuffix("> walk.log 2>&1 &")), directory / uuid.uuid4().hex
    (home / "tmp").mkdir(parents=True)
    env = {**mpirun.environment(os.environ, home / "tmp"), MARKER: home.name}
    while "=" in words[0]:
        env.update([words.pop(0).split("=", 1)])
    program = {"taskgraph": [sys.executable, "-m", "taskgraph"], "python": [sys.executable]}[words[0]]
    return RunningJob([*program, *words[1:]], env, home, directory)


def wait_for(file):
    deadline = time.monotonic() + LIMIT_S
    while not file.exists():
        assert time.monotonic() < deadline, f"no {file}"
        time.sleep(0.1)


@pytest.mark.soak
@pytest.mark.timeout(3 * LIMIT_S)
def test_the_commands_of_the_tutorial_print_the_results_that_it_shows(tmp_path):
    (program,) = [block.code for block in BLOCKS if block.language == "python"]
    (tmp_path / "walk.py").write_text(program, encoding="utf-8")
    with ExitStack() as stack:
        for line, shown in COMMANDS:
            job = stack.enter_context(start(line, tmp_path))
            if line.endswith("&"):
                in_background = job
                wait_for(tmp_path / "saved" / "walk" / "record.json")
                continue
            if line.startswith("taskgraph stop"):
                assert in_background.finish(LIMIT_S).status == 75
            done = job.finish(LIMIT_S)
            assert (done.status, RESULT.findall(done.stdout)) == (0, RESULT.findall(shown)), f"{line}\n{done}"
    assert len(RESULT.findall(SESSION)) >= 4
    assert "resume at step" in (tmp_path / "walk.html").read_text(encoding="utf-8")
