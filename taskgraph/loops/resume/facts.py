"""Collect the facts on which the verdict of ``taskgraph check`` depends (`taskgraph.core.protocol.verdict`).

A stored verdict applies only while these facts are unchanged. Both the ranks and ``taskgraph run`` collect them, so
each fact must have the same name and value in every process and in every batch job.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Mapping, Sequence

import xxhash

from taskgraph.core.protocol.verdict import Facts
from taskgraph.core.system.driver_source import arguments_of
from taskgraph.core.system.invocation import command_directory, temporary_directories, with_moves
from taskgraph.core.system.surroundings import environment_of

_RANKS = "the number of ranks"


def of_command(program: Sequence[str], ranks: int, environ: Mapping[str, str]) -> Facts:
    """Return the facts of the Python command that a rank runs."""
    arguments = arguments_of(program)
    script = os.path.normpath(os.path.join(command_directory(), program[-len(arguments) - 1]))
    return {
        "the command line": _digest([script, *arguments], environ),
        "the working directory": _digest([command_directory()], environ),
        _RANKS: str(ranks),
    }


def of_launch(program: Sequence[str], ranks: int, environ: Mapping[str, str]) -> Facts:
    """Return the facts of the command that ``taskgraph run`` launches. It may be a wrapper script."""
    return {"the command": _digest([command_directory(), *program], environ), _RANKS: str(ranks)}


def of_files(digests: Mapping[str, str], environ: Mapping[str, str]) -> Facts:
    """Return the facts of source and input files, given their digests by absolute path.

    Each source file contributes a second fact, for the environment variables that it names.
    """
    facts, placeholders = {}, _placeholders(environ)
    for path, digest in digests.items():
        name = with_moves(path, placeholders)
        # A large file counts by its size and time. But each batch job copies it to its scratch folder at another time.
        facts[name] = digest if name == path else digest.partition(" at ")[0]
        if path.endswith(".py"):
            variables = environment_of([path], "", environ)
            facts[f"an environment variable that {name} reads"] = _digest([repr(variables)], {})
    return facts


def files_among(facts: Facts, environ: Mapping[str, str]) -> list[str]:
    """Return the current paths of the files that `facts` describe."""
    directories = {placeholder: path for path, placeholder in _placeholders(environ).items()}
    return [path for name in facts if os.path.isabs(path := with_moves(name, directories))]


def of_libraries(versions: Mapping[str, str]) -> Facts:
    """Return the facts of the imported libraries, given their versions by name."""
    return {f"the version of {name}": version for name, version in versions.items()}


def _placeholders(environ: Mapping[str, str]) -> dict[str, str]:
    return {path: f"${name}" for name, path in temporary_directories(environ).items()}


def _digest(words: Iterable[str], environ: Mapping[str, str]) -> str:
    placeholders = _placeholders(environ)
    return xxhash.xxh3_64_hexdigest(os.fsencode("\0".join(with_moves(word, placeholders) for word in words)))
