"""Handle files that contain the work of *undone* steps: those that a failure has rolled back, and that run again.

Of the files that `taskgraph.state.outputs` has not brought back, the affected ones are recognized by their timestamps:

- A file that undone steps created is *hidden*: it appears not to exist until the repeated steps create it again.
- An older file that undone steps modified cannot be restored. If a step reads it before it has been overwritten, the
  job ends with an error.

Hiding needs the time of a file's creation, by this host's clock, which only local disks provide. And a timestamp in
whole seconds may not tell undone steps from the steps around them. In both cases we warn, since to hide or to refuse a
file by mistake would break a healthy job.

This module never removes or truncates a file, because another program may have created it.
"""

from __future__ import annotations

import errno
import os
import stat
import threading
import time
from contextlib import suppress
from typing import Any

from taskgraph.core.system.file_clock import latest, wait_until_later
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import frame_of_program
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.loops.run.sandbox.file_times import made_at, made_here_at
from taskgraph.state.outputs import file_events
from taskgraph.state.outputs.program import PROGRAM
from taskgraph.state.registry import patches
from taskgraph.state.registry.patches import When

log = shared_logger(__name__)


class _Undone(NamedTuple):
    """The steps that a failure has undone, for the thread of a restarted task.

    Attributes
    ----------
    since, until
        When these steps ran, in nanoseconds.
    refuses
        Whether the thread is past its replay, so that reading a file that these steps modified is an error.
    """

    since: int
    until: int
    refuses: bool

    def has(self, stamp: int) -> bool:
        """Return whether a file's timestamp is certainly from the time of these steps."""
        return self.since < stamp and latest(stamp) < self.until

    def may_have(self, stamp: int) -> bool:
        """Return whether it may be from that time."""
        return self.since < latest(stamp) and stamp < self.until


_undone: dict[int, _Undone] = {}
"""The undone steps of each restarted thread, by thread id."""

_earlier_mtimes: dict[str, int] = {}
"""The modification times that files had before the repeated setup code reopened them, by path, in nanoseconds."""

_made_again: set[str] = set()
"""The files and directories that this process has created again or overwritten, and that are no longer hidden."""

_changed_twice: set[str] = set()
"""The directories that we have already warned about."""

_opened_at: dict[str, int] = {}
"""When this process last opened each file for writing, in nanoseconds. This is finer than a timestamp may be."""
_MOST_OPENED = 10_000

_doubts: set[str] = set()
"""The warnings about files that may stem from undone steps. Each is printed for one file only."""


def hide_files(thread: int, since: int, until: int) -> None:
    """Hide from `thread` the files that were created between `since` and `until`, both in nanoseconds."""
    _undone[thread] = _Undone(since, until, refuses=False)
    patches.apply(When.FAILURE, {})


def refuse_files(thread: int) -> None:
    """Raise `UsageError` from now on if `thread` reads a file that the undone steps modified.

    `hide_files` must have been called for the thread.
    """
    _undone[thread] = _undone[thread]._replace(refuses=True)


def note_time(path: str | bytes | os.PathLike[Any]) -> None:
    """Remember a file's modification time, before the repeated setup code reopens the file and may change that time."""
    _earlier_mtimes[place_of(path)] = _STAT(path).st_mtime_ns


def allow_files(thread: int | None = None) -> None:
    """Lift the restrictions for a new `thread`, or with None for all threads after the job."""
    if thread is not None:
        _undone.pop(thread, None)  # thread ids are reused
        return
    for one in (_undone, _earlier_mtimes, _made_again, _changed_twice, _opened_at, _doubts):
        one.clear()
    patches.undo(When.FAILURE)


def is_hidden(path: Any) -> bool:
    """Return whether a file or directory was created by undone steps, and must be hidden from the current thread."""
    undone = _undone.get(threading.get_ident())
    if undone is None or not (place := place_of(path)) or place in _made_again:
        return False
    try:
        made, changed = made_here_at(os.fsencode(place)), _LSTAT(place).st_mtime_ns
    except OSError:
        return False
    return made is not None and undone.since < made < undone.until and changed < undone.until


def is_hiding() -> bool:
    """Return whether a failure has undone steps of this thread."""
    return threading.get_ident() in _undone


def make_again(path: Any) -> None:
    """Stop hiding a file or directory in this process, because it is being created again."""
    _made_again.add(place_of(path))


_STAT, _LSTAT = os.stat, os.lstat


def explain(error: BaseException) -> str:
    """Return a note for an error about a missing or existing file that undone steps may explain, or an empty string."""
    if threading.get_ident() not in _undone:
        return ""
    if isinstance(error, FileNotFoundError):
        return (
            "a failure has undone some steps, which are now repeated, but files that they had removed are not "
            "restored: remove files in a function that you pass to comm.on_commit"
        )
    if "exist" not in str(error):
        return ""
    return (
        "a failure has undone some steps, which are now repeated: to write a file or a part of one only once, do it in "
        "a function that you pass to comm.on_commit"
    )


def _on_audit_event(event: str, arguments: tuple[Any, ...]) -> None:
    """Handle an audit event: check each file that is opened, and each directory that is listed, after a failure."""
    if _undone:
        _check(event, arguments)
    if event == "open" and arguments[2] & (os.O_WRONLY | os.O_RDWR):
        with suppress(OSError):  # the working directory may be gone
            _before_writing(place_of(arguments[0]))


def _check(event: str, arguments: tuple[Any, ...]) -> None:
    if event in ("os.listdir", "os.scandir"):
        _look_at_directory(arguments[0])
    elif event == "sqlite3.connect":
        look_at(arguments[0], changes=True)
    elif event == "open" and place_of(arguments[0]):
        path, mode, flags = arguments
        mode = mode or _mode_of(flags)
        if "w" in mode or "x" in mode:
            make_again(path)
            _earlier_mtimes.pop(place_of(path), None)
            _changed_twice.discard(place_of(path))
        else:
            look_at(path, changes="a" in mode or "+" in mode, adds="a" in mode)


def _before_writing(place: str) -> None:
    if (undone := _undone.get(threading.get_ident())) is not None and place:
        wait_until_later(undone.until, place)  # or another task would take this write for one of the undone steps
    if len(_opened_at) >= _MOST_OPENED:
        _opened_at.clear()
    _opened_at[place] = time.time_ns()


def _doubt(message: str, place: str) -> None:
    if message not in _doubts:
        _doubts.add(message)
        log.warning(message, place)


def look_for(path: Any) -> None:
    """Warn if the program finds a file that undone steps may have created, on a file system where none is hidden."""
    undone = _undone.get(threading.get_ident())
    if undone is None or not undone.refuses or not (place := place_of(path)) or place in _made_again:
        return
    try:
        name = os.fsencode(place)
        is_suspect = stat.S_ISREG(_LSTAT(name).st_mode) and made_here_at(name) is None
        is_suspect = is_suspect and undone.may_have(made_at(name))
    except (OSError, ValueError):
        return
    if is_suspect and frame_of_program() is not None:
        _doubt(
            "steps that a failure has undone may have created %s, and on this file system it cannot be hidden from the "
            "repeated steps. Make sure that the result does not depend on whether such files exist",
            place,
        )


def _mode_of(flags: int) -> str:
    """Return the mode for `open` that has the same effect as flags for `os.open`."""
    if flags & os.O_EXCL:
        return "x"
    if flags & os.O_TRUNC:
        return "w"
    return "a" if flags & (os.O_APPEND | os.O_CREAT) else "r+" if flags & (os.O_WRONLY | os.O_RDWR) else "r"


def place_of(path: Any) -> str:
    """Return the absolute path of a file, or an empty string if `path` is a file descriptor."""
    return os.path.abspath(os.fsdecode(path)) if isinstance(path, str | bytes | os.PathLike) else ""


def _look_at_directory(path: Any) -> None:
    """Warn if the current thread lists a directory from which undone steps may have removed files."""
    undone, place = _undone.get(threading.get_ident()), place_of(path or ".")
    if undone is None or not undone.refuses or not place or place in _changed_twice or frame_of_program() is None:
        return
    if undone.may_have(_STAT(place).st_mtime_ns) and not is_hidden(place):
        _changed_twice.add(place)
        log.warning(
            "steps that a failure has undone may have %s %s. When the steps are repeated, they will not find it as it "
            "was. Make sure that the result does not depend on those files",
            "created or removed files in" if made_here_at(os.fsencode(place)) is None else "removed files from",
            place,
        )


def look_at(path: Any, *, changes: bool, adds: bool = True) -> None:
    """Check a file that the current thread is opening against the undone steps.

    Parameters
    ----------
    changes
        Whether the file is opened for modification, and not only for reading.
    adds
        Whether the modification may append, and so creates a missing file.

    Raises
    ------
    FileNotFoundError
        The file is hidden, and is not opened for appending.
    UsageError
        The thread reads a file that undone steps modified.
    """
    undone, place = _undone.get(threading.get_ident()), place_of(path)
    if undone is None or not place or place in _made_again or frame_of_program() is None:
        return
    if place.startswith(("/proc/", "/sys/")):  # their timestamps only show when they were first looked up
        return
    if is_hidden(place) and not (changes and adds):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    try:
        times = _STAT(place).st_mtime_ns, _earlier_mtimes.get(place, 0)
    except OSError:
        return
    if changes or not undone.refuses or not any(map(undone.may_have, times)):  # changes are rolled back or refused
        return
    if PROGRAM.watch is not None and os.path.realpath(place) in PROGRAM.watch.restored:
        return
    if not any(map(undone.has, (*times, _opened_at.get(place, 0)))):
        _doubt(
            "%s may contain the work of steps that a failure has undone, and that are now repeated. Its file system "
            "keeps times in whole seconds, which is too coarse to tell. If those steps wrote such a file, the result "
            "may be wrong: write it with comm.open, or in a function that you pass to comm.on_commit",
            place,
        )
        return
    raise UsageError(
        f"{place} contains the work of steps that a failure has undone, and that are now repeated: keep what the "
        "loop changes in variables, not in files"
    )


file_events.listeners.append(_on_audit_event)
