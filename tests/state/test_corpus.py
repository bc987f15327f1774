"""Each program in `corpus` returns the same when it runs through, is rehearsed, or resumes in another process."""

from __future__ import annotations

import itertools
import os
import re
import subprocess
import sys
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest
from fork_server import ForkServer

from taskgraph.core.protocol.ending import STOPPED_EARLY

CORPUS = Path(__file__).with_name("corpus")
PROGRAMS = sorted(path for path in CORPUS.glob("*/*.py") if path.parent.name != "site-packages")
each_of = partial(pytest.mark.parametrize, "program", ids=lambda path: f"{path.parent.name}/{path.stem}")
EACH_PROGRAM = each_of(PROGRAMS)

IMPORTED = {
    r"\btorch\b": ("torch", "torch._dynamo"),  # optimizers import the second
    r"\b(pandas|scipy|sklearn|matplotlib)\b": ("pandas", "sklearn.linear_model", "matplotlib.pyplot"),
}
"""What is imported beforehand for a program that matches a pattern. The others find only NumPy."""

NOT_REHEARSED = {"first_hook_of_a_global_tensor": "handle is different after the restart"}
"""The handle of a removed hook is said to differ."""
NOT_RESUMED = {
    "a_model_without_shapes_and_a_new_optimizer": "optimizer.step closure func is different after the restart"
}
"""The first optimizer wraps Adam.step, and a new process has made none."""
NOT_STOPPED = {"leave_in_different_steps"}
"""Task 0 leaves its loop in the first step, and no boundary comes after that. The job runs to its end."""


def assert_refused(run, message):
    assert run.status == 1, run.stderr
    assert re.search(f"UsageError: the loop over .*: {message}", run.stderr), run.stderr


@pytest.fixture(scope="module")
def started():
    servers = {}
    yield servers
    for server in itertools.chain(*servers.values()):
        server.close()


@pytest.fixture
def servers(started, program):
    """Return two servers, so that a program resumes with other addresses and hashes than it was stopped with."""
    text = program.read_text(encoding="utf-8")
    libraries = next((names for pattern, names in IMPORTED.items() if re.search(pattern, text)), ())
    if libraries not in started:
        started[libraries] = [ForkServer(libraries, seed) for seed in (1, 2)]
    return started[libraries]


def whole_run(server, program, folder, **options):
    """Return the result of a run that ends well, and warns of nothing."""
    run = server.run(program, folder, **options)
    assert (run.status, re.sub(r"taskgraph: \d+ % of the time is spent swapping .*\n", "", run.stderr)) == (0, ""), (
        run.stderr
    )
    assert run.expected in {None, run.result}
    return run.result


def resumed_run(servers, program, folder, boundaries, **options):
    """Stop a program with a checkpoint, resume it and return its result. None: it has too few steps to stop there."""
    kept = {"name": "corpus", "checkpoint": folder / f"after {boundaries}"}
    stopped = servers[0].run(program, folder, stop_after=boundaries, **kept, **options)
    if stopped.status == 0:
        return None
    assert stopped.status == STOPPED_EARLY, stopped.stderr
    resumed = servers[1].run(program, folder, resume="require", **kept)
    assert resumed.status == 0, resumed.stderr
    assert len(resumed.stderr.splitlines()) == 1, resumed.stderr  # it says where it goes on, and warns of nothing
    return resumed.result


@pytest.mark.soak_except(*range(0, len(PROGRAMS), 8))
@EACH_PROGRAM
def test_it_is_kept(servers, program, tmp_path):
    plain = whole_run(servers[0], program, tmp_path)
    if program.stem in NOT_REHEARSED:
        assert_refused(servers[0].run(program, tmp_path, rehearse=1), NOT_REHEARSED[program.stem])
        return
    assert whole_run(servers[0], program, tmp_path, rehearse=1) == plain
    if program.stem in NOT_RESUMED:
        kept = {"name": "corpus", "checkpoint": tmp_path / "saved"}
        assert servers[0].run(program, tmp_path, stop_after=1, **kept).status == STOPPED_EARLY
        assert_refused(servers[1].run(program, tmp_path, resume="require", **kept), NOT_RESUMED[program.stem])
        return
    resumed = (resumed_run(servers, program, tmp_path, boundaries) for boundaries in (1, 0))
    assert next(filter(None, resumed), None) == (None if program.stem in NOT_STOPPED else plain)

    text = program.read_text(encoding="utf-8")
    if "\nLIKE_A_PLAIN_LOOP = True\n" in text:
        ranks = range(int(re.search(r"^TASKS = (\d+)", text, re.MULTILINE)[1]))
        alone = [whole_run(servers[0], program, tmp_path, as_rank=rank) for rank in ranks]
        assert plain == f"[{', '.join(alone)}]"


@pytest.mark.soak
@each_of([path for path in PROGRAMS if path.stem not in {*NOT_REHEARSED, *NOT_RESUMED, *NOT_STOPPED}])
def test_it_resumes_from_each_of_its_first_steps(servers, program, tmp_path):
    """`test_it_is_kept` asserts how the other programs fail."""
    resumed = (resumed_run(servers, program, tmp_path, steps, rehearse=1) for steps in range(12))
    assert set(itertools.takewhile(bool, resumed)) == {whole_run(servers[0], program, tmp_path)}


def test_a_resumed_run_has_steps_of_both_processes(tmp_path):
    program = tmp_path / "program.py"
    program.write_text(
        "import os\n"
        "import taskgraph as tg\n"
        "def main(comm):\n"
        "    pids = set()\n"
        "    for step in comm.steps(9):\n"
        "        pids.add(os.getpid())\n"
        "    return len(pids)\n"
        "result = tg.run(main)\n"
    )
    with closing(ForkServer((), 1)) as server:
        assert whole_run(server, program, tmp_path) == "1"
        assert resumed_run([server, server], program, tmp_path, 2) == "2"


@pytest.mark.soak
@EACH_PROGRAM
def test_check_raises_no_false_alarm(program, tmp_path):
    errors = NOT_RESUMED | dict.fromkeys(NOT_STOPPED, "it ends before its first snapshot")
    command = [sys.executable, "-m", "taskgraph", "check", "--steps", "2", program]
    environ = os.environ | {"PYTHONPATH": str(CORPUS / "site-packages"), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    done = subprocess.run(command, cwd=tmp_path, env=environ, capture_output=True, text=True, timeout=280)
    assert done.returncode == int(program.stem in errors), done.stdout + done.stderr
    assert errors.get(program.stem, "") in done.stderr
