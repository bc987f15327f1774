"""Wait for the calls that a task has given to the threads of an executor, before its state is copied.

A thread that loads the next batch may draw random numbers, or add to a list. The state is whole only after that.
"""

from __future__ import annotations

import sys
import time
import types
import weakref
from concurrent import futures
from concurrent.futures.thread import _WorkItem
from typing import Any

from taskgraph.core.system.once import shared_logger
from taskgraph.state import patches
from taskgraph.state.patches import When

log = shared_logger(__name__)

PATIENCE_S = 10.0
"""How long to wait for a call, in seconds."""

_NAP_S = 0.0001

_calls: weakref.WeakSet[futures.Future[Any]] = weakref.WeakSet()
"""The calls that the program has given to executors during the job, unless they were waited for in vain."""

_submit: Any = futures.ThreadPoolExecutor.submit


def watch_executors() -> None:
    """From now on remember the calls that are given to executors."""
    _calls.clear()
    patches.wrap(When.JOB, "concurrent.futures.ThreadPoolExecutor.submit", lambda _: _submit_and_remember)


def _submit_and_remember(executor: Any, function: Any, /, *arguments: Any, **keywords: Any) -> Any:
    call = _submit(executor, function, *arguments, **keywords)
    _calls.add(call)
    return call


def wait_for_calls() -> None:
    """Wait until these calls are over, and the functions of ``add_done_callback`` too. Some may never end."""
    if not _calls:
        return
    until = time.monotonic() + PATIENCE_S
    if futures.wait(list(_calls), PATIENCE_S).not_done:
        log.warning(
            "a call in a ThreadPoolExecutor did not finish within %.0f s. The program continues, but what that call "
            "changes may be lost in a failure, and it may see the global variables of another task",
            PATIENCE_S,
        )
    while any(map(_is_within_call, sys._current_frames().values())) and time.monotonic() < until:
        time.sleep(_NAP_S)
    _calls.clear()


def _is_within_call(frame: types.FrameType | None) -> bool:
    """Return whether a thread runs a call of an executor, or what follows it, given the frame of the thread."""
    while frame is not None:
        if frame.f_code is _WorkItem.run.__code__:
            return True
        frame = frame.f_back
    return False
