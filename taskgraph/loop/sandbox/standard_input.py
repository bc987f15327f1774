"""Let no restarted task go on in the standard input, which cannot go back, and which only one process gets.

What the code before a loop has read by `input`, ``read``, ``readline`` or ``readlines`` is given to it again.
"""

from __future__ import annotations

import io
import sys
from typing import Any, NoReturn

from taskgraph._native.exchange import exchange
from taskgraph.errors import UsageError
from taskgraph.loop.sandbox.recording import recorded

_READS = "read", "readline", "readlines"


class StandardInput:
    """`sys.stdin` during a job. The object stays the same, because the program may have other names for it."""

    def __init__(self) -> None:
        self._stream: Any = sys.stdin
        self._content: io.TextIOWrapper | None = None
        # A person at a terminal can answer again, and may be using a debugger.
        self._is_watched = type(sys.stdin) is io.TextIOWrapper and not sys.stdin.closed and not sys.stdin.isatty()

    def begin(self) -> None:
        """Remember what tasks read outside of their loops."""
        for name in _READS if self._is_watched else ():
            read = getattr(io.TextIOWrapper, name).__get__(self._stream)
            setattr(self._stream, name, recorded("standard input", read))

    def refuse(self) -> None:
        """Raise `UsageError` at each other read from now on."""
        if self._is_watched and self._content is None:
            self._content = io.TextIOWrapper(io.BufferedReader(_Refused()), encoding="utf-8")
            exchange(self._stream, self._content)

    def end(self) -> None:
        """Give the stream back to the script."""
        if self._content is not None:
            exchange(self._stream, self._content)
            self._content = None
        for name in _READS if self._is_watched else ():
            vars(self._stream).pop(name, None)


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
