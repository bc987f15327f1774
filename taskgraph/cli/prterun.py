"""Decide whether an unchanged ``mpirun`` command runs under ``taskgraph run``.

The shell script ``taskgraph-prterun`` beside this file asks that, and executes the answer.
"""

from __future__ import annotations

import os
import re
import shutil
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import chdir
from itertools import pairwise

from taskgraph.config import variable_of
from taskgraph.core.system.driver_source import shows_job

_PYTHON = re.compile(r"(.*/)?python[\d.]*")
_RANKS = ("-n", "-np", "--n", "--np", "-c")
_DIRECTORY = ("-wd", "--wd", "-wdir", "--wdir")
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
    options, program = [part for word in words[:at] for part in _split(word)], list(words[at:])
    as_python = program if _PYTHON.fullmatch(program[0]) else ["python", shutil.which(program[0]) or ""]
    if as_python[1:3] in (["-m", "mpi4py"], ["-m", "mpi4py.run"]):
        as_python = ["python", *as_python[3:]]
    directory = next((value for option, value in pairwise(options) if option in _DIRECTORY), None)
    with chdir(directory or "."):
        if _ONLY_PRINTS.intersection(options) or not shows_job(as_python):
            return None
    if directory is not None:
        return "it has --wdir: change to that directory before mpirun instead"
    if _SEVERAL_PROGRAMS.intersection([*options, *program]):
        return "it starts several programs"
    if not _has_only_options(options):
        return "another program starts Python"
    if not set(_RANKS).intersection(options) and any(map(_COUNTS_RANKS.fullmatch, options)):
        return "its options imply the number of ranks: give that number with -n too"
    return [python, "-P", "-m", "taskgraph", "run", *_for_taskgraph(options), "--", *program]


def _split(word: str) -> list[str]:
    """Return an option that is read here, such as ``--np=3``, as two words. Any other stays as it is."""
    name, equals, value = word.partition("=")
    is_read = name in (*_RANKS, *_DIRECTORY, *_SEVERAL_PROGRAMS) or _COUNTS_RANKS.fullmatch(name)
    return [name, value] if equals and name.startswith("-") and is_read else [word]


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


def _for_taskgraph(options: Iterable[str]) -> Iterator[str]:
    """Wrap all options but the number of ranks, which ``taskgraph run`` could otherwise take for its own."""
    words = iter(options)
    for word in words:
        yield from ("-n", next(words, "")) if word in _RANKS else [f"--launcher-word={word}"]


def main() -> None:
    """Print the supervised command, each word followed by a null byte. Or why a job cannot have one, or nothing."""
    command = supervised_command(sys.argv[1:], os.environ)
    if isinstance(command, str):
        command = ["--because", command]
    sys.stdout.buffer.writelines(os.fsencode(word) + b"\0" for word in command or ())
