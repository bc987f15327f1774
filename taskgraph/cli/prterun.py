"""``taskgraph-prterun``: makes an unchanged ``mpirun`` command run a taskgraph job as ``taskgraph run`` does.

Open MPI 5's ``mpirun`` only executes its runtime's launcher, or else the program that ``OMPI_PRTERUN`` names:
https://github.com/open-mpi/ompi/blob/v5.0.10/ompi/tools/mpirun/main.c

A site may set that variable for all users, so every other command goes back to ``mpirun`` as it came.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NoReturn

from taskgraph.config import variable_of
from taskgraph.notices import say
from taskgraph.system.driver_source import shows_job
from taskgraph.system.launcher import PRTERUN

_PYTHON = re.compile(r"(.*/)?python[\d.]*")
_RANKS = ("-n", "-np", "--n", "--np", "-c")
_ONLY_PRINTS = {"-h", "--help", "-V", "--version"}
_SEVERAL_PROGRAMS = {":", "--app", "-app"}
_COUNTS_RANKS = re.compile(r"-N|--?(n?pernode|npersocket|rankfile)|.*(ppr:|pe=|rankfile:).*", re.IGNORECASE)


def supervised_command(words: Sequence[str], environ: Mapping[str, str]) -> list[str] | str | None:
    """Return the command that runs the arguments of ``mpirun`` under ``taskgraph run``.

    Returns
    -------
    list of str, str or None
        A text says why a taskgraph job cannot be run in that way. None: the command starts no such job.
    """
    if variable_of("supervised") in environ:  # `taskgraph run` has called mpirun
        return None
    for at in range(len(words)):
        if (python := _python_of(words[at], environ)) is not None:
            break
    else:
        return None
    options, program = list(words[:at]), list(words[at:])
    as_python = program if _PYTHON.fullmatch(program[0]) else ["python", shutil.which(program[0]) or ""]
    if _ONLY_PRINTS.intersection(options) or not shows_job(as_python):
        return None
    if _SEVERAL_PROGRAMS.intersection(words):
        return "it starts several programs"
    if not _has_only_options(options):
        return "another program starts Python"
    if not set(_RANKS).intersection(options) and any(map(_COUNTS_RANKS.fullmatch, options)):
        return "its options imply the number of ranks: give that number with -n too"
    return [python, "-P", "-m", "taskgraph", "run", *map(_for_taskgraph, options), "--", *program]


def _python_of(word: str, environ: Mapping[str, str]) -> str | None:
    """Return the interpreter if a word names one, or a script that begins with ``#!`` and one."""
    if word.startswith("-") or (path := shutil.which(word, path=environ.get("PATH"))) is None:
        return None
    if _PYTHON.fullmatch(word):
        return path
    with open(path, "rb") as file:
        first_line = file.readline(4096).decode(errors="replace")
    interpreters = first_line[2:].split() if first_line.startswith("#!") else []
    return next((shutil.which(one, path=environ.get("PATH")) for one in interpreters if _PYTHON.fullmatch(one)), None)


def _has_only_options(words: Sequence[str]) -> bool:
    """Return whether words are all options and their values. A wrapper such as ``numactl -l`` would be among them."""
    values = 0
    for word in words:
        if word.startswith("-"):
            values = 2 if word.endswith("mca") else 1
        elif (values := values - 1) < 0 or ("/" not in word and word in _WRAPPERS):
            return False
    return True


_WRAPPERS = ("env", "time", "nice", "numactl", "taskset", "gdb", "valgrind", "strace", "perf")


def _for_taskgraph(option: str) -> str:
    """Spell an option so that ``taskgraph run`` reads it as Open MPI does. It would take ``-nolocal`` for a ``-n``."""
    if option in _RANKS:
        return "-n"
    return f"-{option}" if re.fullmatch(r"-n[a-z-]+", option) else option


def main() -> NoReturn:
    """Replace this process by ``taskgraph run`` or by ``mpirun``."""
    is_from_mpirun = os.environ.pop(PRTERUN, None) is not None and "OMPI_LIBDIR_LOC" in os.environ
    if not is_from_mpirun:
        say(f"this program is for Open MPI 5's mpirun to execute: export {PRTERUN}={sys.argv[0]}, and run mpirun")
        sys.exit(2)
    command = supervised_command(sys.argv[1:], os.environ)
    if isinstance(command, str):
        say(f"this job runs under plain mpirun, although {PRTERUN} is set, because {command}")
    if not isinstance(command, list):
        command = [_mpirun(os.environ), *sys.argv[1:]]
    os.execv(command[0], command)


def _mpirun(environ: Mapping[str, str]) -> str:
    """Return the program that has executed this one. It has left its name and the place of its libraries."""
    name = environ.get("OMPI_TOOL_NAME", "mpirun")
    beside = [str(place / "bin") for place in Path(environ["OMPI_LIBDIR_LOC"]).parents[:1]]
    found = shutil.which(name, path=os.pathsep.join([*beside, environ.get("PATH", os.defpath)]))
    if found is None:
        say(f"{name} is not on PATH: add its directory, or unset {PRTERUN}")
        sys.exit(127)
    return found
