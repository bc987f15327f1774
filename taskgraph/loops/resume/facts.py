"""Gather the facts that a verdict belongs to (`taskgraph.core.protocol.verdict`).

Both a rank and ``taskgraph run`` gather them, so a fact must have the same name and value in each process that can
know it, and in each batch job.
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
    """Return the facts of the command of Python that a rank runs."""
    arguments = arguments_of(program)
    script = os.path.normpath(os.path.join(command_directory(), program[-len(arguments) - 1]))
    return {
        "the command line": _digest([script, *arguments], environ),
        "the working directory": _digest([command_directory()], environ),
        _RANKS: str(ranks),
    }


def of_launch(program: Sequence[str], ranks: int, environ: Mapping[str, str]) -> Facts:
    """Return the facts of the command that ``taskgraph run`` launches, which may be a wrapper around that of a rank."""
    return {"the command": _digest([command_directory(), *program], environ), _RANKS: str(ranks)}


def of_files(digests: Mapping[str, str], environ: Mapping[str, str]) -> Facts:
    """Return the facts of source and input files, given their digests by absolute path.

    A source file has a second fact for the environment variables that it names.
    """
    facts, placeholders = {}, _placeholders(environ)
    for path, digest in digests.items():
        name = with_moves(path, placeholders)
        # Each batch job makes a new copy in its own directory, so there the time of a large file means nothing.
        facts[name] = digest if name == path else digest.partition(" at ")[0]
        if path.endswith(".py"):
            variables = environment_of([path], "", environ)
            facts[f"an environment variable that {name} reads"] = _digest([repr(variables)], {})
    return facts


def files_among(facts: Facts, environ: Mapping[str, str]) -> list[str]:
    """Return the current paths of the files that some facts are about."""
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
