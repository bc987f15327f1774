"""Separate a program's own output from the lines that taskgraph and the launcher have mixed into it."""

from __future__ import annotations

import re

from taskgraph.notices import PREFIX

_OF_TASKGRAPH = re.compile(rf"^({PREFIX}|.*fault (not )?injected: ).*$", re.MULTILINE)
"""These lines are mixed with the driver's if both go to the same file or logger."""
_OF_HYDRA = re.compile(
    r"^\n?=+\n=   BAD TERMINATION OF ONE .*\n(=.*\n)+"
    r"|^YOUR APPLICATION TERMINATED WITH .*\n.*\nPlease see the FAQ.*\n?",
    re.MULTILINE,
)


def without_launcher(text: str) -> str:
    """Remove the lines that MPICH's launcher prints to standard output after a kill."""
    return _OF_HYDRA.sub("", text)


def of_program(text: str) -> str:
    """Remove the launcher's lines, and replace each of taskgraph's lines with an empty one."""
    return _OF_TASKGRAPH.sub("", without_launcher(text))
