"""Show the warnings of taskgraph with its name, in a program that has not configured `logging`."""

from __future__ import annotations

import logging
import sys
from contextlib import suppress
from functools import cache


class _LastResort(logging.Handler):
    """Takes the place of `logging.lastResort`, which does not say who is speaking."""

    def emit(self, record: logging.LogRecord) -> None:
        logger: logging.Logger | None = logging.getLogger(record.name)
        while logger is not None:
            if any(one is not self for one in logger.handlers):
                return
            logger = logger.parent if logger.propagate else None
        with suppress(OSError, ValueError, AttributeError):  # the stream is closed, or there is none
            sys.stderr.write(f"taskgraph: {self.format(record)}\n")  # a single write, because other ranks write too
            sys.stderr.flush()


@cache
def name_warnings() -> None:
    """Let each warning begin with ``taskgraph:``. Jobs and commands call this, since an import configures nothing."""
    logging.getLogger("taskgraph").addHandler(_LastResort(logging.WARNING))
