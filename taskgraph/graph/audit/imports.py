"""Let a caller run code around each import of a new module, for a while.

A finder or an audit hook sees only when an import begins. So this wraps the function of `importlib` that the statement
``import`` and `importlib.import_module` both call.
"""

from __future__ import annotations

import importlib
import sys
import threading
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

Around = Callable[[], AbstractContextManager[object]]

_bootstrap: Any = importlib.import_module("importlib._bootstrap")
_find_and_load = _bootstrap._find_and_load
_lock = threading.Lock()
_of_thread: dict[int, Around | None] = {}
"""`taskgraph.testing.run` runs ranks as threads. None: that thread is within an import."""


def around_imports(around: Around | None) -> None:
    """Let each outermost import of the calling thread run within a context. None ends that."""
    with _lock:
        if around is None:
            _of_thread.pop(threading.get_ident(), None)
        else:
            _of_thread[threading.get_ident()] = around
        if _bootstrap._find_and_load in (_find_and_load, _within_context):  # else another tool has replaced it
            _bootstrap._find_and_load = _within_context if _of_thread else _find_and_load


def _within_context(name: str, *arguments: object) -> object:
    thread = threading.get_ident()
    around = _of_thread.get(thread)
    if around is None or name in sys.modules:
        return _find_and_load(name, *arguments)
    _of_thread[thread] = None
    try:
        with around():
            return _find_and_load(name, *arguments)
    finally:
        _of_thread[thread] = around
