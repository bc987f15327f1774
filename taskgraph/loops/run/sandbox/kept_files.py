"""Undo or leave out what a function does outside of itself when it is restarted.

Before its loop it may write the header of a file to which the loop appends, empty a directory, or add a handler to a
logger. If it did so again after a failure, the output of all steps until then would be lost, or lines would come twice.
At its old end it may remove a directory that the steps still need.
"""

from __future__ import annotations

import io
import logging
import multiprocessing
import os
import shutil
import sqlite3
import sys
import tarfile  # noqa: F401  # it remembers `open`, so it has to be there before that is replaced
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any

from numpy.lib._datasource import _FileOpeners  # type: ignore[attr-defined]

from taskgraph.core.system.memory_file import memory_file
from taskgraph.core.system.origin import ORIGINALS, imported
from taskgraph.loops.run.hints import hints
from taskgraph.loops.run.sandbox.databases import keep_tables, release_tables
from taskgraph.loops.run.sandbox.file_times import made_at
from taskgraph.loops.run.sandbox.recording import earlier_content, has_removed, make_directory
from taskgraph.loops.run.sandbox.undone_files import note_time
from taskgraph.state import patches
from taskgraph.state.files import path_of
from taskgraph.state.patches import When

_OPEN, _RMTREE = io.open, shutil.rmtree
_OPEN_DESCRIPTOR, _TRUNCATE, _SYMLINK, _LINK = os.open, os.truncate, os.symlink, os.link
_REMOVE, _RENAME, _REPLACE = os.remove, os.rename, os.replace

_CONNECT = sqlite3.connect

_CLOCK_OF_FILES = 5
"""CLOCK_REALTIME_COARSE of Linux, which the module `time` does not name. It is up to 4 ms late."""

_since: dict[int, int] = {}
"""The threads whose files are kept, and since when, in nanoseconds."""

_temporary: list[str] = []
"""Temporary directories that were kept."""


_databases: dict[int, list[Any]] = {}
"""The connections to databases that were opened while files are kept, by thread."""


def keep_files(thread: int, *, only_reads: bool = False) -> None:
    """From now on leave files as they are that a thread would write or remove, if they are older than this call.

    It also reads smaller files as they were the first time. With `only_reads` it does no more than that.
    """
    patches.apply(When.RESTART, _OWN)
    _since[thread] = 0 if only_reads else time.time_ns()


def release_files(thread: int) -> None:
    """Let a thread write and remove files again."""
    _since.pop(thread, None)
    for database in _databases.pop(thread, ()):
        release_tables(database)
    if not _since:
        patches.undo(When.RESTART)


def remove_temporary() -> None:
    """Remove the temporary directories that were kept. Call this after the job."""
    while _temporary:
        _RMTREE(_temporary.pop(), ignore_errors=True)


def _kept_since() -> int | None:
    """Return since when the files of this thread are kept, or None. Some threads work for the task that runs."""
    since = _since.get(threading.get_ident())
    if since is None and threading.current_thread().name.startswith(tuple(hints.pools)):
        return max(_since.values(), default=None)
    return since


def is_kept(path: Any) -> bool:
    """Return whether this thread shall leave a file or directory as it is."""
    since = _kept_since()
    if since is None or not isinstance(path, str | bytes | os.PathLike):
        return False
    while time.clock_gettime_ns(_CLOCK_OF_FILES) <= since:  # a file made now would look older
        time.sleep(0.0002)
    try:
        return made_at(os.fsencode(path)) <= since
    except OSError:
        return False


class _LateFile(io.FileIO):
    """Appends to a file, but drops what a thread writes while its files are kept. A log handler may keep it open."""

    def write(self, data: Any) -> int:
        """Write bytes, or drop them. Return how many."""
        return super().write(data) if _kept_since() is None else memoryview(data).nbytes


def _open(
    file: Any,
    mode: str = "r",
    buffering: int = -1,
    encoding: str | None = None,
    errors: str | None = None,
    newline: str | None = None,
    *arguments: Any,
    **keywords: Any,
) -> Any:
    if isinstance(mode, str) and set("wax").intersection(mode) and is_kept(file) and os.path.isfile(file):
        if "+" in mode and sys._getframe(1).f_globals.get("__name__", "").startswith("numpy."):
            note_time(file)
            return _OPEN(file, "r+b")  # a `memmap`: its content is part of the state
        if not set("b+").intersection(mode):
            return io.TextIOWrapper(io.BufferedWriter(_LateFile(file, "a")), encoding, errors, newline)
        file, mode = memory_file("kept"), mode.replace("x", "w")
    since = _kept_since() if isinstance(mode, str) else None
    if since is not None and "r" in mode and "+" not in mode and (data := earlier_content(file)) is not None:
        file = memory_file("earlier")
        os.write(file, data)
        os.lseek(file, 0, os.SEEK_SET)
    elif since and set("wax").intersection(mode) and has_removed(file):
        file, mode = memory_file("kept"), mode.replace("x", "w")
    return _OPEN(file, mode, buffering, encoding, errors, newline, *arguments, **keywords)


def _opener_of_numpy(openers: Any, suffix: str | None) -> Any:
    """Return what `np.savetxt` and `np.loadtxt` open a file with. They have remembered `open`."""
    return _open if suffix is None else _OPENERS(openers, suffix)


_OPENERS = _FileOpeners.__getitem__


def _connect(*arguments: Any, **keywords: Any) -> Any:
    database = _CONNECT(*arguments, **keywords)
    if threading.get_ident() in _since and is_kept(path_of(database)):
        keep_tables(database)
        _databases.setdefault(threading.get_ident(), []).append(database)
    return database


def _open_descriptor(path: Any, flags: int, *arguments: Any, **keywords: Any) -> int:
    if flags & os.O_CREAT and _kept_since() and has_removed(path):
        return memory_file("kept")
    if flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL) and is_kept(path):
        if flags & os.O_WRONLY:
            return memory_file("kept")
        flags &= ~(os.O_TRUNC | os.O_EXCL)
    return _OPEN_DESCRIPTOR(path, flags, *arguments, **keywords)


def _truncate(path: Any, length: int) -> None:
    if not is_kept(path):
        _TRUNCATE(path, length)


def _symlink(source: Any, destination: Any, *arguments: Any, **keywords: Any) -> None:
    if not is_kept(destination):
        _SYMLINK(source, destination, *arguments, **keywords)


def _link(source: Any, destination: Any, *arguments: Any, **keywords: Any) -> None:
    if not is_kept(destination):
        _LINK(source, destination, *arguments, **keywords)


def _mkdir(path: Any, *arguments: Any, **keywords: Any) -> None:
    if not is_kept(path):
        make_directory(path, *arguments, **keywords)


def _remove(path: Any, **keywords: Any) -> None:
    if not is_kept(path):
        _REMOVE(path, **keywords)


def _renames(rename: Callable[..., None]) -> Callable[..., None]:
    def renames(source: Any, destination: Any, **keywords: Any) -> None:
        if is_kept(source):
            return
        if is_kept(destination):
            _REMOVE(source)
        else:
            rename(source, destination, **keywords)

    return renames


def _rmtree(path: Any, *arguments: Any, **keywords: Any) -> None:
    if not is_kept(path):
        _RMTREE(path, *arguments, **keywords)
    elif any(getattr(one, "__module__", "") == "tempfile" for one in keywords.values()):  # a `TemporaryDirectory`
        _temporary.append(path)


_OWN = {
    "builtins.open": _open,
    "io.open": _open,
    "tarfile.bltn_open": _open,
    "numpy.lib._datasource._FileOpeners.__getitem__": _opener_of_numpy,
    "os.open": _open_descriptor,
    "os.truncate": _truncate,
    "os.symlink": _symlink,
    "os.link": _link,
    "os.mkdir": _mkdir,
    "os.remove": _remove,
    "os.unlink": _remove,
    "os.rename": _renames(_RENAME),
    "os.replace": _renames(_REPLACE),
    "shutil.rmtree": _rmtree,
    "sqlite3.connect": _connect,
    "sqlite3.dbapi2.connect": _connect,
}
if hasattr(tempfile, "_rmtree"):  # the Python of Debian keeps the function under this name
    _OWN["tempfile._rmtree"] = _rmtree

ORIGINALS.update((function, imported(row)) for row, function in _OWN.items())


class LogHandlers:
    """The handlers of all loggers, as they were before the job."""

    def __init__(self) -> None:
        self._first = {logger: logger.handlers[:] for logger in loggers()}

    def restore(self) -> None:
        """Close and remove the handlers that were added since. The restarted functions add them again."""
        for logger in loggers():
            first = self._first.get(logger, [])
            for handler in [one for one in logger.handlers if one not in first]:
                logger.removeHandler(handler)
                handler.close()


class StartMethod:
    """How `multiprocessing` starts processes, as it was before the job. A program may set it once."""

    def __init__(self) -> None:
        self._first = multiprocessing.get_start_method(allow_none=True)

    def restore(self) -> None:
        """Let the restarted functions set it again."""
        multiprocessing.set_start_method(self._first, force=True)


class TemporaryDirectories:
    """Those that were made since the job began. A restarted function goes on with them, so they stay until its end.

    Each is removed when its object ends, which may be at any time after the restart.
    """

    def __init__(self) -> None:
        self._first = set(_removals())

    def restore(self) -> None:
        """Let no object that exists now remove its directory."""
        for removal in _removals() - self._first:
            _, _, (path, *_), keywords = removal.detach()
            if keywords.get("delete", True):
                _temporary.append(path)


def _removals() -> set[Any]:
    """Return what removes the directory of each `TemporaryDirectory`."""
    pending = [(one, one.peek()) for one in list(weakref.finalize._registry)]  # type: ignore[attr-defined]
    return {one for one, found in pending if found and isinstance(found[0], tempfile.TemporaryDirectory)}


def loggers() -> list[logging.Logger]:
    """Return all loggers."""
    named = logging.Logger.manager.loggerDict.values()
    return [logging.getLogger(), *(one for one in named if isinstance(one, logging.Logger))]
