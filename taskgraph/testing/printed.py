"""Tell what a program has printed from what taskgraph and the launcher have printed among it."""

from __future__ import annotations

import re

from taskgraph.notices import PREFIX

_OF_TASKGRAPH = re.compile(rf"^({PREFIX}|.*fault (not )?injected: ).*$", re.MULTILINE)
"""These lines are among those of the driver if both go to the same file or logger."""
_OF_HYDRA = re.compile(
    r"^\n?=+\n=   BAD TERMINATION OF ONE .*\n(=.*\n)+"
    r"|^YOUR APPLICATION TERMINATED WITH .*\n.*\nPlease see the FAQ.*\n?",
    re.MULTILINE,
)


def without_launcher(text: str) -> str:
    """Return a text without what the launcher of MPICH prints to standard output after a kill."""
    return _OF_HYDRA.sub("", text)


def of_program(text: str) -> str:
    """Return a text with an empty line in place of each line of taskgraph, and without those of the launcher."""
    return _OF_TASKGRAPH.sub("", without_launcher(text))
