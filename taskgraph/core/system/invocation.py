"""Where and with which environment the user has started the program, whatever the program has changed since."""

from __future__ import annotations

import hashlib
import os
import re
import sys
from collections.abc import Iterable, Mapping
from functools import cache

from taskgraph.config import from_environment
from taskgraph.texts import recorded_words

_ALWAYS_OF_JOB = ("SLURM_TMPDIR", "PBS_JOBFS")
_SOMETIMES_OF_JOB = ("TMPDIR", "LOCAL_SCRATCH")
"""These may as well name ``/tmp``, or a directory with lasting files. They count if their paths have the job's id."""
_JOB_IDS = ("SLURM_JOB_ID", "PBS_JOBID", "LSB_JOBID", "JOB_ID")

try:
    _DIRECTORY_AT_IMPORT = os.getcwd()
except FileNotFoundError:
    _DIRECTORY_AT_IMPORT = "/"


def command_directory() -> str:
    """Return the directory in which ``taskgraph run`` was started, or else that in which taskgraph was imported."""
    directory: str | None = from_environment("command_directory", os.environ)
    if directory and os.path.isdir(directory):  # a container may have mounted it elsewhere
        return directory
    return _DIRECTORY_AT_IMPORT


@cache
def inherited_environment() -> Mapping[str, str]:
    """Return the environment with which this process has started."""
    try:
        with open("/proc/self/environ", "rb") as file:
            entries = os.fsdecode(file.read()).split("\0")
    except OSError:
        return dict(os.environ)
    return dict(entry.partition("=")[::2] for entry in entries if entry)


def is_interactive() -> bool:
    """Return whether this process is a prompt or a notebook, where the user edits the program while it runs."""
    return hasattr(sys, "ps1") or "ipykernel" in sys.modules


def script() -> str:
    """Return the file that this process runs as a script. It is empty in a notebook, in pytest and for ``-c``."""
    path = getattr(sys.modules.get("__main__"), "__file__", None) or ""
    return "" if is_interactive() or "pytest" in sys.modules or path.startswith("<") else path


def batch_job_ids(environ: Mapping[str, str]) -> list[str]:
    """Return the ids that batch systems have given to the job around this process."""
    return [environ[name].partition(".")[0] for name in _JOB_IDS if environ.get(name)]  # PBS appends its server


def temporary_directories(environ: Mapping[str, str]) -> dict[str, str]:
    """Return the directories that last only as long as the batch job, by the variables that name them."""
    ids = batch_job_ids(environ)
    found = {}
    for name in (*_ALWAYS_OF_JOB, *_SOMETIMES_OF_JOB):
        path = environ.get(name, "").rstrip("/")
        has_id = any(re.search(rf"(?<!\d){re.escape(job)}(?!\d)", path) for job in ids)
        if os.path.isabs(path) and (has_id or name in _ALWAYS_OF_JOB):
            found[name] = path
    return found


def moves_since(earlier: Mapping[str, str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return what has taken the place of each of the `temporary_directories` of an earlier batch job."""
    now = temporary_directories(environ)
    return {path: now[name] for name, path in earlier.items() if now.get(name, path) != path}


def with_moves(text: str, moves: Mapping[str, str]) -> str:
    """Replace directories at the start of the paths in a text, such as ``--data=/tmp/job7/images``."""
    if not moves:
        return text
    directories = "|".join(map(re.escape, sorted(moves, key=len, reverse=True)))
    return re.sub(rf"(?<![\w.-])({directories})(?![\w.-])", lambda found: moves[found[1]], text)


def without_scratch(text: str) -> str:
    """Replace the batch job's temporary directory by the name of its variable, since each job has another."""
    return with_moves(text, {path: f"${name}" for name, path in temporary_directories(os.environ).items()})


def digest(value: object) -> str:
    """Return a short digest of a value's ``repr``, in which the batch job's temporary directory does not count."""
    return hashlib.blake2b(without_scratch(ascii(value)).encode(), digest_size=8).hexdigest()


def recorded_arguments(arguments: Iterable[object], temporary: Mapping[str, str]) -> list[str]:
    """Return the arguments of a command as records store and compare them, given its `temporary_directories`."""
    variables = {path: f"${name}" for name, path in temporary.items()}
    return recorded_words(with_moves(str(word), variables) for word in arguments)


def with_scratch(path: str) -> str:
    """Undo `without_scratch` for a path, with the temporary directory of this batch job."""
    first, slash, rest = path.partition("/")
    return os.environ.get(first[1:], first).rstrip("/") + slash + rest if first.startswith("$") else path


def working_directory() -> str:
    """Return the working directory of this process, or ``/`` if it has been removed."""
    try:
        return os.getcwd()
    except FileNotFoundError:
        return "/"


def shown(path: str) -> str:
    """Return an absolute path for a message: relative to the working directory, if the file lies there."""
    return path.removeprefix(f"{working_directory()}/")
