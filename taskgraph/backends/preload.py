"""Let the ranks of a launch start with the libraries that taskgraph preloads."""

from __future__ import annotations

from collections.abc import Mapping, Sequence


def preloading(program: Sequence[str], environ: Mapping[str, str]) -> Sequence[str]:
    """Return the command that a launcher starts for each rank. There is no such library so far."""
    return program
