"""How a message of taskgraph begins, and how it reaches standard error.

A message is one write, and begins on a line of its own, although a progress bar leaves its line open. That bar may be
of another process. So on a terminal the line is erased, as ``tqdm.write`` does, and the bar draws itself again below. A
file shows by its last byte whether its line is open. A pipe shows nothing, and there ``taskgraph run`` mends the lines.

`say` is for reports: progress, recoveries, and how a job ends. A warning goes through `logging` instead, and arrives
here only if the program has no handler of its own (`taskgraph.core.system.warning_handler`). If several ranks may have
the same one, use `taskgraph.core.system.once.shared_logger`.
"""

from __future__ import annotations

import os
import re
import stat
import sys
from collections.abc import Iterable
from contextlib import suppress
from typing import TextIO

PREFIX = "taskgraph: "
"""It tells our lines from those of the program, for people and for ``taskgraph check``."""

_ERASE_LINE = "\r\x1b[K"
_BAR_BEFORE_MESSAGE = re.compile(rb"\r[^\r\n]*?(?=%s)" % PREFIX.encode())

_launchers: list[int] = []


def notice(text: str) -> str:
    """Return a message as it is printed."""
    return f"{PREFIX}{text}"


def say(*texts: str) -> None:
    """Write messages to standard error. If nobody reads that any more, the job goes on and keeps its status."""
    try:
        write_lines(sys.stderr, map(notice, texts))
    except BrokenPipeError:
        discard_standard_error()
    except (OSError, ValueError, AttributeError):  # the stream is closed, or there is none
        pass


def write_lines(stream: TextIO, lines: Iterable[str]) -> None:
    """Write whole lines in one piece, because other ranks write too."""
    if text := "".join(f"{line}\n" for line in lines):
        stream.write(_line_start_in(stream) + text)
        stream.flush()


def note_launchers(pids: Iterable[int]) -> None:
    """Note the processes that pass on the standard error of this one. Only they have the user's terminal or file."""
    _launchers[:] = pids


def line_start(path: str) -> str | None:
    """Return what begins a line in a terminal or a file, given its link in ``/proc``. None: it is neither."""
    with suppress(OSError):
        if os.readlink(path).startswith(("/dev/pts/", "/dev/tty", "/dev/console")):
            return _ERASE_LINE
        if stat.S_ISREG((status := os.stat(path)).st_mode):
            return "\n" if status.st_size and _byte_at(path, status.st_size - 1) != b"\n" else ""
    return None


def _byte_at(path: str, offset: int) -> bytes:
    descriptor = os.open(path, os.O_RDONLY)
    try:
        return os.pread(descriptor, 1, offset)
    finally:
        os.close(descriptor)


def _line_start_in(stream: TextIO) -> str:
    try:
        descriptor = stream.fileno()
    except (OSError, AttributeError):  # the program catches its output
        return ""
    if (start := line_start(f"/proc/self/fd/{descriptor}")) is not None:
        return start if start != _ERASE_LINE or stream.isatty() else ""  # a notebook only has the descriptor
    starts = (line_start(f"/proc/{pid}/fd/2") for pid in _launchers)
    start = next((found for found in starts if found is not None), "")
    return start or ("\n" if _has_open_bar() else "")


def _has_open_bar() -> bool:
    """Return whether tqdm shows a bar in this process. What it has just drawn may still be on its way to a file."""
    bars = getattr(getattr(sys.modules.get("tqdm.std"), "tqdm", None), "_instances", ())
    try:
        return any(getattr(bar, "fp", None) in (sys.stderr, sys.stdout) for bar in bars)
    except RuntimeError:  # another thread has just made or closed one
        return True


def with_own_lines(piece: bytes, *, is_in_bar: bool) -> tuple[bytes, bool]:
    """Return a piece of standard error in which no message follows a progress bar, and whether it ends within a bar.

    A bar is a line with a carriage return. `is_in_bar` is what this function has returned for the piece before.
    """
    before = b"\r" if is_in_bar else b""
    text = _BAR_BEFORE_MESSAGE.sub(rb"\g<0>\n", before + piece)
    return text[len(before) :], text.rfind(b"\r") > text.rfind(b"\n")


def discard_standard_error() -> None:
    """Send standard error to the null device, since its reader has gone.

    A line that could not be written stays in the buffer. Python would try it again at exit, and end with status 120.
    """
    with suppress(OSError, ValueError), open(os.devnull, "wb") as null:
        os.dup2(null.fileno(), sys.stderr.fileno())
