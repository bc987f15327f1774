"""Temporarily pass each import of a new module through a function.

A finder or an audit hook sees only the beginning of an import. So this module wraps the internal function of
`importlib` that both the ``import`` statement and `importlib.import_module` call.
"""

from __future__ import annotations

import importlib
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

Around = Callable[[Callable[[], object]], object]

_bootstrap: Any = importlib.import_module("importlib._bootstrap")
_find_and_load = _bootstrap._find_and_load
_lock = threading.Lock()
_of_thread: dict[int, Around | None] = {}
"""By thread, since `taskgraph.testing.run` runs ranks as threads. The value is None while a thread is importing."""


def around_imports(around: Around | None) -> None:
    """Leave each outermost import of the calling thread to ``around(load)``. Pass None to stop."""
    with _lock:
        if around is None:
            _of_thread.pop(threading.get_ident(), None)
        else:
            _of_thread[threading.get_ident()] = around
        if _bootstrap._find_and_load in (_find_and_load, _passed_on):  # else another tool has replaced it
            _bootstrap._find_and_load = _passed_on if _of_thread else _find_and_load


def _passed_on(name: str, *arguments: object) -> object:
    thread = threading.get_ident()
    around = _of_thread.get(thread)
    if around is None or name in sys.modules:
        return _find_and_load(name, *arguments)
    _of_thread[thread] = None
    try:
        return around(partial(_find_and_load, name, *arguments))
    finally:
        _of_thread[thread] = around
