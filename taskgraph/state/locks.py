"""Find locks that would be lost after a failure, or that the tasks of a process wait for in vain."""

from __future__ import annotations

import sys
import threading
from typing import Any

from taskgraph.core.system.origin import is_of_program, runs_program
from taskgraph.state.cpython.names import may_wait_for_lock

_MOMENT_S = 1.0


def is_held(lock: Any) -> bool:
    """Tell whether a lock is held, and not just by another thread for a moment."""
    if hasattr(lock, "_is_owned"):
        return bool(lock._is_owned())
    if not lock.locked():
        return False
    if lock.acquire(timeout=_MOMENT_S):
        lock.release()
        return False
    return True


def line_with_lock(ident: int) -> str | None:
    """Return the line in which a thread of the program waits for a lock that no other thread can release.

    The tasks of a process take turns. While one waits for a lock, a task that holds it and waits for a message gets no
    turn.
    """
    frame = sys._current_frames().get(ident)
    if frame is None or not is_of_program(frame.f_globals.get("__name__", "")):
        return None
    if not may_wait_for_lock(frame) or any(map(may_run_program, threading.enumerate())):
        return None
    return f"line {frame.f_lineno} of {frame.f_code.co_filename}"


def may_run_program(thread: threading.Thread) -> bool:
    """Tell whether a thread may run functions of the program, other than those of the tasks."""
    return runs_program(thread) or thread.name.startswith("ThreadPoolExecutor")
