"""Run the programs of the samples. As a script, write the samples of a release: see README.md."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import tarfile
import tempfile
from collections.abc import Sequence
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

HERE = Path(__file__).resolve().parent
LIMIT_S = 120
_LAUNCHER = ("--with-ft", "ulfm", "--oversubscribe", "--allow-run-as-root", "-n", "2")
_SUPERVISOR = (sys.executable, "-B", "-m", "taskgraph", "run", "--relaunches", "0")
WITH_RANKS = {"sharded": 2}
"""These have a process group of PyTorch, and their samples are written by so many ranks."""
WITH_JOURNAL = ("outputs",)
"""These run under ``taskgraph run``, which preloads the library that records what compiled code does to files."""
WITH_SUMS = ("graph_trainer", "graph_shuffled")
"""A trainer refuses to begin with their losses, which are sums to keep the arithmetic exact."""


class Outcome(NamedTuple):
    """The steps that task 0 has run, and the result; None if the job was stopped."""

    steps: list[int]
    result: str | None

    @classmethod
    def of(cls, output: str) -> Outcome:
        said = [line.partition(" ")[::2] for line in output.splitlines()]
        results = [text for word, text in said if word == "result"]
        return cls([int(text) for word, text in said if word == "step"], results[0] if results else None)


ENVIRON = {
    "TASKGRAPH_CHECKPOINT": "checkpoints",
    "TASKGRAPH_PROGRESS": "off",
    "PYTHONHASHSEED": "0",
    "GLOO_SOCKET_IFNAME": "lo",
    "TORCHINDUCTOR_CACHE_DIR": "/proc/self/cwd",
}


def prepare(directory: Path, program: str) -> str:
    """Copy a program into the directory in which it will run. Return a path to it that names no directory."""
    for name in ("sample", program):
        shutil.copy2(HERE / "programs" / f"{name}.py", directory)  # a pool distrusts a module that was just written
    return f"/proc/self/cwd/{program}.py"


def with_torch(ranks: int) -> tuple[str, ...]:
    """Return the launcher of a program with a process group."""
    return *_SUPERVISOR, "--torch", "-n", str(ranks), "--"


def run(
    directory: Path, program: str, launcher: Sequence[str] = (), *, python: str = sys.executable, **environ: str
) -> Outcome:
    """Run a program in a directory, with its checkpoints there."""
    if program in WITH_JOURNAL:
        launcher = *_SUPERVISOR, "-n", "1", "--"
    elif program in WITH_RANKS:
        launcher = launcher or with_torch(WITH_RANKS[program])
    command = [*launcher, python, "-B", prepare(directory, program)]
    environ = {**os.environ, **ENVIRON, **environ}
    done = subprocess.run(command, cwd=directory, env=environ, capture_output=True, text=True, timeout=LIMIT_S)
    if "DIE_AT" in environ:
        assert done.returncode != 0, done.stderr
    else:
        assert done.returncode in ((0, 75) if "STOP_AT" in environ else (0,)), done.stderr
    return Outcome.of(done.stdout)


def unpack(release: str, program: str, directory: Path) -> None:
    """Put what a stopped run has left into a directory: its checkpoints, and its files."""
    with tarfile.open(HERE / release / f"{program}.tar.xz") as archive:
        archive.extraction_filter = getattr(tarfile, "data_filter", None)  # since Python 3.11.4
        archive.extractall(directory)


def _pack(release: str, program: str, directory: Path) -> None:
    def anonymous(entry: tarfile.TarInfo) -> tarfile.TarInfo | None:
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        is_program = entry.isfile() and entry.name.endswith(".py")  # the directory of a journal is named after it too
        return None if is_program or "/live." in entry.name else entry

    with tarfile.open(HERE / release / f"{program}.tar.xz", "w:xz") as archive:
        for path in sorted(directory.iterdir()):
            archive.add(path, path.name, filter=anonymous)


def accepted(program: str) -> dict[str, str]:
    """Return the variables with which a program begins."""
    return {"TASKGRAPH_STRICT": "0"} if program in WITH_SUMS else {}


def to_resume(program: str) -> dict[str, str]:
    """Return the variables that continue a stopped run. Tasks read ``STOP_AT``, so it belongs to their computation."""
    if program in ("graph_settled", *WITH_JOURNAL):  # it repeats the epoch of its stop, or had ``DIE_AT``
        return {"TASKGRAPH_RESUME": "changed"}
    return {} if program.startswith("pooled") else {"STOP_AT": "11" if program == "graph" else "5"}


def write(release: str, program: str) -> dict[str, object]:
    """Write a sample with the taskgraph that Python finds, and check that the same taskgraph resumes from it."""
    with tempfile.TemporaryDirectory() as scratch:
        whole, stopped, resumed = (Path(tempfile.mkdtemp(dir=scratch)) for _ in range(3))
        result = run(whole, program, (), **accepted(program)).result
        if program == "graph":  # two runs on two ranks, so that the order of runs matters
            for step in ("3", "11"):
                run(stopped, program, ("mpirun", *_LAUNCHER), STOP_AT=step, TASKGRAPH_RESUME="changed")
        elif program == "graph_on_disk":  # one process would leave its calls to the next run
            run(stopped, program, ("mpirun", *_LAUNCHER), STOP_AT="5")
        else:
            run(stopped, program, (), STOP_AT="5", **accepted(program))
        if program in WITH_JOURNAL:  # so that the files are ahead of the checkpoint
            run(stopped, program, DIE_AT="8", TASKGRAPH_RESUME="changed")
        _pack(release, program, stopped)
        unpack(release, program, resumed)
        environ = to_resume(program)
        again = run(resumed, program, **environ)
    assert result is not None and again.result == result and again.steps[0] > 0, (result, again)
    recorded = {"python": list(sys.version_info[:2]), "steps": again.steps, "result": result, "environ": environ}
    return recorded | {"has_syntax": find_spec("taskgraph.core.tasks.syntax") is not None}


if __name__ == "__main__":
    release, *programs = sys.argv[1:]
    (HERE / release).mkdir(exist_ok=True)
    for program in programs:
        (HERE / release / f"{program}.json").write_text(json.dumps(write(release, program), indent=1) + "\n")
