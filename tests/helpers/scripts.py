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

from taskgraph.launch.torchrun import as_under_torchrun
from taskgraph.testing import mpirun
from taskgraph.testing.leftovers import MARKER
from taskgraph.testing.printed import without_launcher
from taskgraph.testing.spmd import RunningJob

LIMIT_S = 150.0
_LOOPBACK = {"MASTER_ADDR": "127.0.0.1"}

# Each step has a boundary, so that a test knows where its script goes on. With PACED it has those that a user gets.
_IMPORT = """\
import taskgraph as tg
from taskgraph.loops.steps import loop_stride
from taskgraph.core.protocol import pacing

if "PACED" not in os.environ:
    loop_stride.GROWTH, pacing.WORK_PER_COST = 1, 0
"""
# Only a script that uses more of taskgraph than its loops, such as an adapter, still imports it.
_STAND_IN = """\
tg = type(os)("tg")
tg.__getattr__, tg.resuming = lambda name: getattr(__import__("taskgraph"), name), lambda: False
"""
HEAD = f"""\
import os, signal, sys, time
import numpy as np
from mpi4py import MPI
{_IMPORT}if "PLAIN" in os.environ:
    tg.steps = lambda *what, **options: (
        iter(range(10**9)) if not what else range(*what) if type(what[0]) is int else what[0]
    )
    tg.on_commit = lambda function, *arguments: function(*arguments)
comm = MPI.COMM_WORLD

def once(name):
    if "PLAIN" in os.environ or os.path.exists(f"once.{{name}}"):
        return False
    os.mknod(f"once.{{name}}")  # the journal does not see this call, so no undo takes the file away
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


def start(script, *arguments, ranks=2, flags=(), cwd=None, env=None, within=(), is_bare=False, **options):
    """Start a script by `taskgraph run`, by mpirun if `is_bare`, or by Python itself if `ranks` is None.

    `within` goes before that command.
    """
    home = Path(tempfile.mkdtemp(prefix="steps-"))
    (home / "tmp").mkdir()
    environ = mpirun.environment(os.environ, home / "tmp") | {MARKER: uuid.uuid4().hex} | (env or {})
    environ |= {f"TASKGRAPH_{name.upper()}": str(value) for name, value in options.items()}
    environ["TORCHINDUCTOR_CACHE_DIR"] = str(home / "torch")
    environ |= {"OMPI_MCA_btl": "self"} if ranks is None else {}  # else a process by itself leaves a file of Open MPI
    launcher = [] if ranks is None else ["-m", "taskgraph", "run", "-n", str(ranks), *flags]
    python = _under_mpirun(ranks, flags) if is_bare and ranks else [sys.executable, *launcher]
    return RunningJob([*within, *python, str(script), *map(str, arguments)], environ, home, cwd or script.parent)


def _under_mpirun(ranks, flags):
    *launcher, python = mpirun.command(ranks, [])
    is_torch = "--torch" in flags
    return launcher + (as_under_torchrun([python], {"localhost": ranks}, [], 0, _LOOPBACK) if is_torch else [python])


def run(script, *arguments, **options):
    """Run a script to its end. It must leave nothing behind."""
    with start(script, *arguments, **options) as job:
        if job.wait(LIMIT_S):  # a process without a launcher that has died leaves the shared memory of MPICH behind
            Path(f"/dev/shm/mpich_shm_{job.pid:x}_0").unlink(missing_ok=True)
        done = job.finish(1.0)
    return dataclasses.replace(done, stdout=without_launcher(done.stdout))


def run_plain(script, *arguments, ranks=2, flags=(), env=None, cwd=None):
    """Run a script without `taskgraph run`, but with the variables that it would set. One rank needs no launcher."""
    env = {"PYTHONHASHSEED": "0", "PLAIN": ""} | (env or {})
    ranks = None if ranks == 1 and "--torch" not in flags else ranks
    done = run(script, *arguments, ranks=ranks, flags=flags, env=env, cwd=cwd, is_bare=True)
    assert done.status == 0 and done.stdout, done
    return done


def twin(folder, source, *arguments, **options):
    """Run a script's twin, which has plain loops and does not import taskgraph."""
    script = write(folder, source)
    script.write_text(script.read_text().replace(_IMPORT, _STAND_IN))
    return run_plain(script, *arguments, **options)


def alone(folder, source, *arguments, **env):
    """Run a complete program by Python itself, without failures."""
    folder.mkdir()
    (folder / "script.py").write_text(textwrap.dedent(source))
    done = run(folder / "script.py", *arguments, ranks=None, env=env, checkpoint="off")
    assert done.status == 0, done
    return done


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


_references = {}


def reference(folder, source, ranks=2, flags=(), env=None, **_):
    """Return what a script's twin prints and writes. It runs only once, unless a test gives it an environment."""
    key = source, ranks, "--torch" in flags, folder if env else None
    if key not in _references:
        _references[key] = twin(folder, source, ranks=ranks, flags=flags, env=env).stdout, files_in(folder)
    return _references[key]


def survives(folder, source, *places, **options):
    """Assert that a script goes on at these places, and prints and writes what it does without taskgraph."""
    printed, files = reference(folder / "plain", source, **options)
    done = run(write(folder / "protected", source), **options)
    assert done.status == 0, done
    assert re.findall("goes on at (.*)", done.stderr) == [*places], done
    assert done.stdout == printed, (done, printed)
    assert files_in(folder / "protected") == files
    return done
