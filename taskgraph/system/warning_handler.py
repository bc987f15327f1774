"""Show the warnings of taskgraph with its name, if the program has not configured `logging`."""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import cache

from taskgraph.notices import say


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
    """Let each warning begin with ``taskgraph:``. Each entry point calls this, since an import configures nothing."""
    logging.getLogger("taskgraph").addHandler(_LastResort(logging.WARNING))
