"""Suppress or undo the side effects that restarting a function would repeat, mainly on files.

The setup code may write the header of a file to which the loop appends, empty a directory, or add a handler to a
logger. Repeating that after a failure would lose the output of all earlier steps, or duplicate log lines. Likewise,
when the old function is unwound, its cleanup code may remove a directory that the repeated steps still need.

So a thread's files are *kept* during these phases: its attempts to write, rename or remove a file that already existed
appear to succeed, but do nothing.
"""

from __future__ import annotations

import io
import logging
import multiprocessing
import os
import shutil
import sqlite3
import sys
import tarfile  # noqa: F401  # it binds `open` on import, so import it before `open` is patched
import tempfile
import threading
import time
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from numpy.lib._datasource import _FileOpeners  # type: ignore[attr-defined]

from taskgraph.core.system.file_clock import wait_past, wait_until_later
from taskgraph.core.system.memory_file import memory_file
from taskgraph.core.system.origin import ORIGINALS, imported
from taskgraph.loops.run.hints import hints
from taskgraph.loops.run.sandbox.databases import keep_tables, release_tables
from taskgraph.loops.run.sandbox.file_times import made_at
from taskgraph.loops.run.sandbox.recording import earlier_content, has_removed, make_directory
from taskgraph.loops.run.sandbox.undone_files import note_time
from taskgraph.state.objects.files import path_of
from taskgraph.state.objects.reopened import STAND_IN
from taskgraph.state.registry import patches
from taskgraph.state.registry.patches import When

_OPEN, _RMTREE = io.open, shutil.rmtree
_OPEN_DESCRIPTOR, _TRUNCATE, _SYMLINK, _LINK = os.open, os.truncate, os.symlink, os.link
_REMOVE, _RENAME, _REPLACE = os.remove, os.rename, os.replace

_CONNECT = sqlite3.connect

_since: dict[int, int] = {}
"""For each thread whose files are kept, when that began, in nanoseconds. Files created later are not kept."""

_temporary: list[str] = []
"""Temporary directories whose removal was suppressed. They are removed after the job."""


_databases: dict[int, list[Any]] = {}
"""The connections to databases that were opened while files are kept, by thread."""


def keep_files(thread: int, *, only_reads: bool = False) -> None:
    """Suppress the writes and removals of `thread` on all files that exist at the time of this call.

    The thread also reads small files with the content that they had in the first run of the setup code. With
    `only_reads`, it gets only this earlier content, and files are not protected from its writes.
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
    """Remove the temporary directories whose removal was suppressed. Call this after the job."""
    while _temporary:
        _RMTREE(_temporary.pop(), ignore_errors=True)


def _kept_since() -> int | None:
    """Return the time from which the current thread's files are kept, or None if they are not.

    The worker threads named in `Hints.pools` act on behalf of the running task, so they use the latest time of any
    thread.
    """
    since = _since.get(threading.get_ident())
    if since is None and threading.current_thread().name.startswith(tuple(hints.pools)):
        return max(_since.values(), default=None)
    return since


def is_kept(path: Any) -> bool:
    """Return whether the current thread must leave the file or directory at `path` unchanged."""
    since = _kept_since()
    if since is None or not isinstance(path, str | bytes | os.PathLike):
        return False
    # Wait for the file system's clock, or a file that is created now would seem to be older. A whole second is worth it
    # only if the caller may create this one, since the tasks of a process would wait one after the other.
    wait_past(since)
    with suppress(OSError):
        if made_at(os.fsencode(path)) <= since:
            return True
    wait_until_later(since, os.fsencode(path))
    return False


class _LateFile(io.FileIO):
    """An appending file that discards writes while the thread's files are kept.

    Later writes do reach the file. That matters if the setup code leaves it open for the loop, as a log handler does.
    """

    def write(self, data: Any) -> int:
        """Write or discard `data`, and return the number of bytes that were accepted."""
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
            # NumPy is opening a `memmap`. Its content is part of the state, so open the real file, without truncating
            # it.
            return _OPEN(file, "r+b")
        if not set("b+").intersection(mode):
            return io.TextIOWrapper(io.BufferedWriter(_LateFile(file, "a")), encoding, errors, newline)
        file, mode = memory_file(STAND_IN), mode.replace("x", "w")
    since = _kept_since() if isinstance(mode, str) else None
    if since is not None and "r" in mode and "+" not in mode and (data := earlier_content(file)) is not None:
        file = memory_file("earlier")
        os.write(file, data)
        os.lseek(file, 0, os.SEEK_SET)
    elif since and set("wax").intersection(mode) and has_removed(file):
        file, mode = memory_file(STAND_IN), mode.replace("x", "w")
    return _OPEN(file, mode, buffering, encoding, errors, newline, *arguments, **keywords)


def _opener_of_numpy(openers: Any, suffix: str | None) -> Any:
    """Return the patched `open` for `np.savetxt` and `np.loadtxt`, which would otherwise use a cached original."""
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
        return memory_file(STAND_IN)
    if flags & (os.O_WRONLY | os.O_TRUNC | os.O_EXCL) and is_kept(path):
        if flags & os.O_WRONLY:
            return memory_file(STAND_IN)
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
if hasattr(tempfile, "_rmtree"):  # Debian's Python binds `shutil.rmtree` to this name
    _OWN["tempfile._rmtree"] = _rmtree

ORIGINALS.update((function, imported(row)) for row, function in _OWN.items())


class LogHandlers:
    """The handlers of all loggers, as they were before the job."""

    def __init__(self) -> None:
        self._first = {logger: logger.handlers[:] for logger in loggers()}

    def restore(self) -> None:
        """Close and remove the handlers that were added during the job. The restarted functions add them again."""
        for logger in loggers():
            first = self._first.get(logger, [])
            for handler in [one for one in logger.handlers if one not in first]:
                logger.removeHandler(handler)
                handler.close()


class StartMethod:
    """The start method of `multiprocessing` before the job. Python lets a program set it only once."""

    def __init__(self) -> None:
        self._first = multiprocessing.get_start_method(allow_none=True)

    def restore(self) -> None:
        """Reset the start method, so that a restarted function can set it again."""
        multiprocessing.set_start_method(self._first, force=True)


class TemporaryDirectories:
    """Preserves the `TemporaryDirectory` directories that were created during the job, across a restart.

    The restarted function gets the same names, and continues to use the directories. But the old objects would remove
    them when they are garbage collected, which can happen at any time after the restart.
    """

    def __init__(self) -> None:
        self._first = set(_removals())

    def restore(self) -> None:
        """Detach the finalizers of these objects, and remove their directories after the job instead."""
        for removal in _removals() - self._first:
            _, _, (path, *_), keywords = removal.detach()
            if keywords.get("delete", True):
                _temporary.append(path)


def _removals() -> set[Any]:
    """Return the pending `weakref.finalize` object of each `TemporaryDirectory`."""
    pending = [(one, one.peek()) for one in list(weakref.finalize._registry)]  # type: ignore[attr-defined]
    return {one for one, found in pending if found and isinstance(found[0], tempfile.TemporaryDirectory)}


def loggers() -> list[logging.Logger]:
    """Return all loggers."""
    named = logging.Logger.manager.loggerDict.copy().values()  # another thread may create one
    return [logging.getLogger(), *(one for one in named if isinstance(one, logging.Logger))]
