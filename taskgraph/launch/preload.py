"""Let the ranks of a launch start with the library that records their changes to files."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

from taskgraph.config import from_environment
from taskgraph.launch.containers import starts_container

LIBRARY = Path(__file__).resolve().parent.parent / "_native" / "libjournal.so"

# Each rank sets the variable itself, since launchers differ in what they pass on. Ours comes last: a sanitizer has to
# be the first. The loader splits the variable at spaces and colons, so such a path is given as a descriptor.
_SCRIPT = (
    'if [ -r "$1" ]; then case "$1" in *[" :"]*) exec 9<"$1"; library=/proc/$$/fd/9;; *) library=$1;; esac; '
    'export LD_PRELOAD="${LD_PRELOAD:+$LD_PRELOAD:}$library"; fi; shift; exec "$@"'
)


def preloading(program: Sequence[str], environ: Mapping[str, str]) -> Sequence[str]:
    """Return the command that a launcher starts for each rank. On a host without the library it runs without it.

    A container does not get it either: it may lack the file, or have an older C library.
    """
    if from_environment("outputs", environ) is False or not LIBRARY.exists() or starts_container(program):
        return program
    return ["/bin/sh", "-c", _SCRIPT, "sh", str(LIBRARY), *program]
