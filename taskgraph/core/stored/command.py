"""Describe the command of this process as `JobFacts.command` does, and recognize it in a stored description."""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping

from taskgraph.core.protocol.job_facts import COMMAND_LINE
from taskgraph.core.system import invocation
from taskgraph.core.system.fingerprints import is_unchanged
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.surroundings import environment_of
from taskgraph.core.system.volatile import is_credential


def command_of(sources: Iterable[str], environ: Mapping[str, str] = os.environ) -> dict[str, str]:
    """Return digests of the command line, and of the variables that some source files name."""
    variables = {f"the environment variable {name}": one for name, one in variables_of(sources, environ).items()}
    return {COMMAND_LINE: invocation.digest(sys.orig_argv[1:]), **variables}


def variables_of(sources: Iterable[str], environ: Mapping[str, str]) -> dict[str, str]:
    """Return a digest of each variable that some source files name, unless it is a credential."""
    found = environment_of(sources, "", environ)
    return {name: digest for name, digest in found.items() if not is_credential(name, environ[name])}


def is_this_command(command: Mapping[str, str], sources: Iterable[str]) -> bool:
    """Return whether this process has a stored command. It need not have imported the stored `sources` yet."""
    return command == command_of(map(invocation.with_scratch, sources))


def are_unedited(sources: Mapping[str, str]) -> bool:
    """Return whether stored source files still have their digests."""
    with own_work():
        return all(is_unchanged(invocation.with_scratch(path), digest) for path, digest in sources.items())
