"""Show the messages of taskgraph with its name, and its warnings too if the program has not configured `logging`."""

from __future__ import annotations

import logging
import os
import sys
from contextlib import suppress
from functools import cache


def say(text: str) -> None:
    """Write a message to standard error. If nobody reads that any more, the job goes on and keeps its status."""
    try:
        sys.stderr.write(f"taskgraph: {text}\n")  # a single write, because other ranks write too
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


class _LastResort(logging.Handler):
    """Takes the place of `logging.lastResort`, which does not say who is speaking."""

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if any(one is not self for one in logger.handlers):
                return
            logger = logger.parent if logger.propagate else None
        with suppress(ValueError):  # the arguments do not fit the message
            say(self.format(record))


@cache
def name_warnings() -> None:
    """Let each warning begin with ``taskgraph:``. Jobs and commands call this, since an import configures nothing."""
    logging.getLogger("taskgraph").addHandler(_LastResort(logging.WARNING))
