"""Recognize a program that starts in a container of Apptainer, or of Singularity before it."""

from __future__ import annotations

import itertools
import os
import re
from collections.abc import Sequence

_RUNTIMES = ("apptainer", "singularity")
_CLEANS = re.compile(r"--(cleanenv|containall|compat)|-[a-zA-Z]{0,3}[eC][a-zA-Z]{0,3}")
_ENDS_OPTIONS = re.compile(r".*(\.sif|\.simg|\.img|://.*|python[\d.]*|\bsh|bash)")


def starts_container(program: Sequence[str]) -> bool:
    """Return whether a command runs its program in a container."""
    return bool(program) and os.path.basename(program[0]) in _RUNTIMES


def hides_launcher(program: Sequence[str]) -> str | None:
    """Return the option by which a container removes the variables of MPI and of the supervisor, or None."""
    options = itertools.takewhile(lambda word: not _ENDS_OPTIONS.fullmatch(word), program[1:])
    return next(filter(_CLEANS.fullmatch, options), None) if starts_container(program) else None
