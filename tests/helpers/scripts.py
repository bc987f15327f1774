"""Run scripts with `tg.steps` as a user does, and the same scripts without it."""

from __future__ import annotations

import dataclasses
import os
import re
import sys
import tempfile
import textwrap
import uuid
from pathlib import Path

from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER
from taskgraph.testing.printed import without_launcher
from taskgraph.testing.spmd import RunningJob

LIMIT_S = 150.0

# Each step has a boundary, so that a test knows where its script goes on. With PACED it has those that a user gets.
HEAD = """\
import os, signal, sys, time
import numpy as np
from mpi4py import MPI
import taskgraph as tg
from taskgraph.loops.steps import loop_stride
from taskgraph.core.protocol import pacing

if "PACED" not in os.environ:
    loop_stride.GROWTH, pacing.WORK_PER_COST = 1, 0
if "PLAIN" in os.environ:
    tg.steps = lambda *what, **options: (
        iter(range(10**9)) if not what else range(*what) if type(what[0]) is int else what[0]
    )
    tg.on_commit = lambda function, *arguments: function(*arguments)
comm = MPI.COMM_WORLD

def once(name):
    if "PLAIN" in os.environ or os.path.exists(f"once.{name}"):
        return False
    os.mknod(f"once.{name}")  # the journal does not see this call, so no undo takes the file away
    return True

def die_once(name="", rank=1):
    if comm.rank == rank and once(name):
        os.kill(os.getpid(), signal.SIGKILL)

def stop_at(last, step):
    if step == last and comm.rank == 0 and "JOB_STOPS" in os.environ:
        os.kill(os.getpid(), signal.SIGUSR1)

def say(*values):
    if comm.rank == 0:
        print(*values, flush=True)

"""

WITHOUT_SEGMENTS = """
        from taskgraph.core.system.mpi_files import remove_own_segments
        comm.Barrier(), remove_own_segments(os.environ)
"""
"""For a program that ends before its loop. No keeper runs yet, so MPICH would leave its shared memory behind."""


def write(folder, source):
    """Write a script into a folder, and return its path."""
    folder.mkdir(exist_ok=True)
    (folder / "script.py").write_text(HEAD + textwrap.dedent(source))
    return folder / "script.py"


def start(script, *arguments, ranks=2, flags=(), cwd=None, env=None, within=(), **options):
    """Start a script by `taskgraph run`, or by Python itself if `ranks` is None. `within` goes before that command."""
    home = Path(tempfile.mkdtemp(prefix="steps-"))
    (home / "tmp").mkdir()
    environ = mpirun.environment(os.environ, home / "tmp") | {MARKER: uuid.uuid4().hex} | (env or {})
    environ |= {f"TASKGRAPH_{name.upper()}": str(value) for name, value in options.items()}
    environ["TORCHINDUCTOR_CACHE_DIR"] = str(home / "torch")
    environ |= {"OMPI_MCA_btl": "self"} if ranks is None else {}  # else a process by itself leaves a file of Open MPI
    launcher = [] if ranks is None else ["-m", "taskgraph", "run", "-n", str(ranks), *flags]
    command = [*within, sys.executable, *launcher, str(script), *map(str, arguments)]
    return RunningJob(command, environ, home, cwd or script.parent)


def run(script, *arguments, **options):
    """Run a script to its end. It must leave nothing behind."""
    with start(script, *arguments, **options) as job:
        if job.wait(LIMIT_S):  # a process without a launcher that has died leaves the shared memory of MPICH behind
            Path(f"/dev/shm/mpich_shm_{job.pid:x}_0").unlink(missing_ok=True)
        done = job.finish(1.0)
    return dataclasses.replace(done, stdout=without_launcher(done.stdout))


def stopped_and_resumed(script, edit=None, *, env=None, then=None, status=0, **options):
    """Run a script as one process up to its `stop_at`, and then to its end. `edit` and `then` change the second run."""
    options = {"ranks": None, "checkpoint": "saved"} | options
    first = run(script, env=(env or {}) | {"JOB_STOPS": ""}, **options)
    assert first.status == 75, first
    if edit is not None:
        script.write_text(script.read_text().replace(*edit))
    second = run(script, env=(env or {}) | (then or {}), **options)
    assert second.status == status, second
    return first, second


def files_in(folder):
    """Return the content of the files that a script has written."""
    own = (path for path in folder.iterdir() if path.is_file() and path.suffix != ".py")
    return {path.name: path.read_bytes() for path in own if not path.name.startswith("once.")}


def survives(folder, source, *places, **options):
    """Assert that a script goes on at these places, and prints and writes what it does without taskgraph."""
    plain = run(
        write(folder / "plain", source), **(options | {"faults": "", "env": options.get("env", {}) | {"PLAIN": ""}})
    )
    assert plain.status == 0, plain
    assert plain.stdout
    done = run(write(folder / "protected", source), **options)
    assert done.status == 0, done
    assert re.findall("goes on at (.*)", done.stderr) == [*places], done
    assert done.stdout == plain.stdout, (done, plain)
    assert files_in(folder / "protected") == files_in(folder / "plain")
    return done
