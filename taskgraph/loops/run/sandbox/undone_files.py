"""Deal with files that contain the work of steps that a failure has undone.

These steps run again. A file that only they have made seems not to exist until they make it again. A file that they
have changed cannot go back. So a step that reads it before it was written anew ends the job, and what steps add to a
file is there twice. Nothing here removes or empties a file, because another program may have made it.
"""

from __future__ import annotations

import errno
import os
import threading
from typing import Any, NamedTuple

from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import frame_of_program
from taskgraph.errors import UsageError
from taskgraph.loops.run.sandbox.file_times import made_here_at
from taskgraph.state import audit, patches
from taskgraph.state.patches import When

log = shared_logger(__name__)


class _Undone(NamedTuple):
    """The steps that a failure has undone, for the thread of a restarted task.

    Attributes
    ----------
    since, until
        When these steps ran, in nanoseconds.
    refuses
        Whether the thread is in its loop again, where it must not read what they have changed.
    """

    since: int
    until: int
    refuses: bool


_undone: dict[int, _Undone] = {}
"""By thread."""

_before: dict[str, int] = {}
"""When files were last changed before the code before the loop has opened them again, in nanoseconds."""

_made_again: set[str] = set()
"""The paths of files and directories that this process has made again."""

_changed_twice: set[str] = set()
"""The paths of files to which steps have added something twice."""

_written_twice: set[str] = set()
"""The paths of files to which they have written again at places that they chose."""


def hide_files(thread: int, since: int, until: int) -> None:
    """From now on, let files that were made between two times seem not to exist for a thread."""
    _undone[thread] = _Undone(since, until, refuses=False)
    patches.apply(When.FAILURE, {})


def refuse_files(thread: int) -> None:
    """From now on, raise `UsageError` if the thread reads an older file that was last written between these times.

    If it changes such a file, print a warning.
    """
    _undone[thread] = _undone[thread]._replace(refuses=True)


def note_time(path: str | bytes | os.PathLike[Any]) -> None:
    """Remember when a file was last changed, before the code before the loop opens it again."""
    _before[place_of(path)] = _STAT(path).st_mtime_ns


def allow_files(thread: int | None = None) -> None:
    """Allow all files again, to a thread that begins, or to all threads after the job."""
    if thread is not None:
        _undone.pop(thread, None)  # an earlier thread may have had the same number
        return
    for one in (_undone, _before, _made_again, _changed_twice, _written_twice):
        one.clear()
    patches.undo(When.FAILURE)


def is_hidden(path: Any) -> bool:
    """Return whether only undone steps have made a file or directory, so that this thread must not find it."""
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
    """Let this process find a file or directory again."""
    _made_again.add(place_of(path))


_STAT, _LSTAT = os.stat, os.lstat


def explain(error: BaseException) -> str:
    """Return why a step of this thread may find that something exists already, or no longer, or an empty text."""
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


def _look(event: str, arguments: tuple[Any, ...]) -> None:
    if not _undone:
        return
    if event in ("os.listdir", "os.scandir"):
        _look_at_directory(arguments[0])
    elif event == "sqlite3.connect":
        look_at(arguments[0], changes=True)
    elif event == "open" and place_of(arguments[0]):
        path, mode, flags = arguments
        mode = mode or _mode_of(flags)
        if "w" in mode or "x" in mode:
            make_again(path)
            _before.pop(place_of(path), None)
            _changed_twice.discard(place_of(path))
        else:
            look_at(path, changes="a" in mode or "+" in mode, adds="a" in mode)


def _mode_of(flags: int) -> str:
    """Return the mode for `open` that has the same effect as flags for `os.open`."""
    if flags & os.O_EXCL:
        return "x"
    if flags & os.O_TRUNC:
        return "w"
    return "a" if flags & (os.O_APPEND | os.O_CREAT) else "r+" if flags & (os.O_WRONLY | os.O_RDWR) else "r"


def place_of(path: Any) -> str:
    """Return the absolute path of a file, or an empty text if it is given by its descriptor."""
    return os.path.abspath(os.fsdecode(path)) if isinstance(path, str | bytes | os.PathLike) else ""


def _look_at_directory(path: Any) -> None:
    """Warn if this thread looks at the files in a directory from which undone steps may have removed some."""
    undone, place = _undone.get(threading.get_ident()), place_of(path or ".")
    if undone is None or not undone.refuses or not place or place in _changed_twice or frame_of_program() is None:
        return
    if undone.since < _STAT(place).st_mtime_ns < undone.until and not is_hidden(place):
        _changed_twice.add(place)
        log.warning(
            "steps that a failure has undone may have removed files from %s. When the steps are repeated, they will "
            "not find those files. Make sure that the result does not depend on them",
            place,
        )


def look_at(path: Any, *, changes: bool, adds: bool = True) -> None:
    """Look at a file that this thread opens, to change it or only to read it.

    Without `adds` it writes to the same places as the first time. So the program may read the file afterwards.
    """
    undone, place = _undone.get(threading.get_ident()), place_of(path)
    if undone is None or not place or place in _made_again or frame_of_program() is None:
        return
    if place.startswith(("/proc/", "/sys/")):  # the kernel gives these the time at which they were first looked up
        return
    if is_hidden(place) and not (changes and adds):
        raise FileNotFoundError(errno.ENOENT, os.strerror(errno.ENOENT), path)
    try:
        times = _STAT(place).st_mtime_ns, _before.get(place, 0)
    except OSError:
        return
    is_undone = place in _changed_twice or any(undone.since < one < undone.until for one in times)
    if not (undone.refuses and is_undone):
        return
    if not changes:
        raise UsageError(
            f"{place} contains the work of steps that a failure has undone, and that are now repeated: keep what the "
            "loop changes in variables, not in files"
        )
    if place not in (_changed_twice if adds else _written_twice):
        (_changed_twice if adds else _written_twice).add(place)
        log.warning(
            "%s was changed by steps that a failure has undone. They are repeated, and will change it a second time: "
            "write it with comm.open, or in a function that you pass to comm.on_commit",
            place,
        )


audit.listeners.append(_look)
