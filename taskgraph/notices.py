"""How a message of taskgraph begins, and how it reaches standard error."""

from __future__ import annotations

import os
import sys
from contextlib import suppress

PREFIX = "taskgraph: "
"""It tells our lines from those of the program, for people and for ``taskgraph check``."""


def notice(text: str) -> str:
    """Return a message as it is printed."""
    return f"{PREFIX}{text}"


def say(*texts: str) -> None:
    """Write messages to standard error. If nobody reads that any more, the job goes on and keeps its status."""
    try:
        sys.stderr.write("".join(f"{notice(text)}\n" for text in texts))  # at once, because other ranks write too
        sys.stderr.flush()
    except BrokenPipeError:
        discard_standard_error()
    except (OSError, ValueError, AttributeError):  # the stream is closed, or there is none
        pass


def discard_standard_error() -> None:
    """Send standard error to the null device, since its reader has gone.

    A line that could not be written stays in the buffer. Python would try it again at exit, and end with status 120.
    """
    with suppress(OSError, ValueError), open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), sys.stderr.fileno())
