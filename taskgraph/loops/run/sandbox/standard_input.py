"""Let no restarted task go on in the standard input, which cannot go back, and which only one process gets.

What the code before a loop has read by `input`, ``read``, ``readline`` or ``readlines`` is given to it again.
"""

from __future__ import annotations

import io
import sys
from functools import partial
from typing import Any, NoReturn

from taskgraph._native.state.interpreter import exchange
from taskgraph.errors import UsageError
from taskgraph.loops.run.sandbox.recording import recorded
from taskgraph.state import patches
from taskgraph.state.patches import When

_READS = "read", "readline", "readlines"


class StandardInput:
    """`sys.stdin` during a job. The object stays the same, because the program may have other names for it."""

    def __init__(self) -> None:
        self._stream: Any = sys.stdin
        # A person at a terminal can answer again, and may be using a debugger.
        self._is_watched = type(sys.stdin) is io.TextIOWrapper and not sys.stdin.closed and not sys.stdin.isatty()

    def begin(self) -> None:
        """Remember what tasks read outside of their loops."""
        for name in _READS if self._is_watched else ():
            patches.wrap(When.JOB, f"sys.stdin.{name}", partial(recorded, "standard input"))

    def refuse(self) -> None:
        """Raise `UsageError` at each other read from now on."""
        if self._is_watched and not patches.is_applied(When.FAILURE, "sys.stdin"):
            content = io.TextIOWrapper(io.BufferedReader(_Refused()), encoding="utf-8")
            exchange(self._stream, content)
            patches.note(When.FAILURE, "sys.stdin", partial(exchange, self._stream, content))


class _Refused(io.RawIOBase):
    name = "<stdin>"

    def readable(self) -> bool:
        return True

    def fileno(self) -> int:
        return 0

    def readinto(self, buffer: Any) -> NoReturn:
        raise UsageError(
            "the standard input cannot be read again after a failure: read a file, or read all of it before the loop, "
            "as in lines = sys.stdin.readlines()"
        )
