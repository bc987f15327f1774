"""Loguru, for `taskgraph.steps`: sinks belong to their process, like the handlers of `logging`.

Tested with 0.7.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from typing import Any

from taskgraph.adapters import OpenFile, declare, imported, instances_of, register_files, require


def _queued_files() -> Iterator[OpenFile]:
    """Yield the files that a thread writes, as with ``enqueue=True``. A snapshot has to wait for it."""
    cls = imported("loguru._handler.Handler")
    for handler in instances_of(cls) if cls is not None else ():
        require("Loguru 0.7", handler, "_enqueue", "_sink", "_stopped", "complete_queue")
        if handler._enqueue and (path := getattr(handler._sink, "_file_path", None)):
            yield OpenFile(path, partial(_drain, handler))


def _drain(handler: Any) -> None:
    if not handler._stopped:
        handler.complete_queue()


declare("loguru._logger.Core", handle=True)
register_files(_queued_files)
