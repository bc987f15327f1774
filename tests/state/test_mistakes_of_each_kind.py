"""Each kind of program gives the plain loop's result for each row of `mistakes`, or names the object."""

from __future__ import annotations

import re
from textwrap import dedent

import pytest
from fork_server import ForkServer
from mistakes import LOOK_ALIKES, MISTAKES, PLAIN, PROGRAMS, STEPS, Gap, Question

from taskgraph.core.protocol.ending import STOPPED_EARLY

ROWS = MISTAKES | LOOK_ALIKES
ALWAYS = ("global", "nested module", "lru_cache", "timer")
"""The rows that run with every kind of program without ``-m soak``. Graphs run all rows."""

HEAD = f"""
import contextlib, functools, os, sys, time
import numpy as np
import taskgraph as tg

sys.path.insert(0, os.getcwd())
STEPS = {STEPS}
"""
BOUNDARIES_BEFORE_STOP = {"graph": 4, "trainer": 4, "run": 1, "steps": 4}
_REPORTS = re.compile(r"asked to stop|goes on|to save a later state|not verified|spent swapping")


def cells():
    for kind in BOUNDARIES_BEFORE_STOP:
        for name in ROWS:
            marks = [pytest.mark.torch] * (kind == "trainer")
            marks += [pytest.mark.soak] * (kind != "graph" and name not in ALWAYS)
            yield pytest.param(kind, name, marks=marks, id=f"{kind}-{name}")


@pytest.fixture(scope="module")
def servers():
    started = {}
    yield started
    for server in started.values():
        server.close()


@pytest.fixture
def run(servers, kind, name, tmp_path):
    """Return a function that runs the row as a program of some kind, each time in a new process."""
    libraries = ("torch", "torch._dynamo") if kind == "trainer" else ()
    if libraries not in servers:
        servers[libraries] = ForkServer(libraries, 1)
    (tmp_path / "package").mkdir()
    (tmp_path / "package" / "__init__.py").touch()
    (tmp_path / "package" / "helper.py").write_text(dedent(ROWS[name].module))

    def run(program, **options):
        script = tmp_path / f"{program}.py"
        script.write_text("\n".join(map(dedent, [HEAD, ROWS[name].source, PROGRAMS[program]])))
        return servers[libraries].run(script, tmp_path, **options)

    return run


def warnings_of(*runs):
    return [line for one in runs for line in one.stderr.splitlines() if not _REPORTS.search(line)]


@pytest.mark.parametrize(("kind", "name"), list(cells()))
def test_the_outcome_is_that_of_the_table(run, kind, name):
    expected = getattr(ROWS[name], kind)
    if expected is PLAIN:
        stopped = run(kind, strict=1, checkpoint="saved", stop_after=BOUNDARIES_BEFORE_STOP[kind])
        resumed = run(kind, strict=1, checkpoint="saved", resume="require")
        assert (stopped.status, resumed.status, warnings_of(stopped, resumed)) == (STOPPED_EARLY, 0, [])
        assert re.search(r"goes on (at step|at epoch|from checkpoint) [2-7]\b", resumed.stderr), resumed.stderr
        assert resumed.result == run("plain").result
    elif isinstance(expected, Question):
        done = run(kind, strict=1)
        (warning,) = warnings_of(done)
        assert warning.startswith((f"taskgraph: possibly NOT PROTECTED: {expected} is", f"taskgraph: {expected} chang"))
        assert (done.status, done.result) == (0, run("plain").result)
    elif kind == "graph":
        done = run(kind)
        assert done.status == 1
        assert re.search(f"UsageError: .* has (assigned|changed) {re.escape(expected.rstrip(','))}", done.stderr), done
    else:
        done = run(kind, strict=int(isinstance(expected, Gap)))
        label = "NOT PROTECTED:" if isinstance(expected, Gap) else "global"
        assert done.status == 1
        assert re.search(f"UsageError: .*{re.escape(label)} {re.escape(expected)} is ", done.stderr), done.stderr
