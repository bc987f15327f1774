"""Temporarily run each import of a new module within a context manager.

A finder or an audit hook sees only the beginning of an import. So this module wraps the internal function of
`importlib` that both the ``import`` statement and `importlib.import_module` call.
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
"""By thread, since `taskgraph.testing.run` runs ranks as threads. The value is None while a thread is importing."""


def around_imports(around: Around | None) -> None:
    """Run each outermost import of the calling thread within the context ``around()``. Pass None to stop."""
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
