"""Show the warnings of taskgraph with its name, if the program has not configured `logging`."""

from __future__ import annotations

import logging
from contextlib import suppress
from functools import cache

from taskgraph.notices import say


def handlers_of(record: logging.LogRecord) -> list[logging.Handler]:
    """Return the handlers that a record is offered to."""
    handlers = []
    logger: logging.Logger | None = logging.getLogger(record.name)
    while logger is not None:
        handlers += logger.handlers
        logger = logger.parent if logger.propagate else None
    return handlers


class _LastResort(logging.Handler):
    """Takes the place of `logging.lastResort`, which does not say who is speaking."""

    def emit(self, record: logging.LogRecord) -> None:
        if any(one is not self for one in handlers_of(record)):
            return
        with suppress(ValueError):  # the arguments do not fit the message
            say(self.format(record))


def warn_anyway(logger: logging.Logger, text: str, about: object = None) -> None:
    """Log a warning, or write it to standard error if the program's configuration of `logging` would drop it.

    ``logging.config.dictConfig`` disables all existing loggers by default, so silence is often not what the user wants.
    `about` is for the filter of `taskgraph.core.system.once.shared_logger`.
    """
    record = logger.makeRecord(logger.name, logging.WARNING, __file__, 0, "%s", (text,), None, extra={"about": about})
    handlers = [one for one in handlers_of(record) if not isinstance(one, _LastResort | logging.NullHandler)]
    if logger.isEnabledFor(logging.WARNING) and any(one.level <= logging.WARNING for one in handlers):
        logger.handle(record)
    elif logger.filter(record):
        say(text)


@cache
def name_warnings() -> None:
    """Let each warning begin with ``taskgraph:``. Each entry point calls this, since an import configures nothing."""
    logging.getLogger("taskgraph").addHandler(_LastResort(logging.WARNING))
