"""Notice which files the driver or `init` of a graph empties, and which files the calls of ``on_commit`` write.

A graph has no journal, and emptying a file is a mistake only if the job continues and has written that file. Neither
is known at the time of the call. So the old content goes into a temporary file without a name, which leaves nothing
behind, and `taskgraph.graph.audit.committed_files` decides later.
"""

from __future__ import annotations

import os
import stat
import sys
import tempfile
import threading
import weakref
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any, BinaryIO

import xxhash

from taskgraph.core.system.mpi_finalize import is_job_running
from taskgraph.core.system.origin import frame_of_program, own_work
from taskgraph.core.tasks.on_commit import CommitCalls
from taskgraph.errors import UsageError
from taskgraph.state.adapter import is_for_steps
from taskgraph.state.audit import MOST_FILES
from taskgraph.state.outlook import may_continue_graph

MOST_KEPT = 256 << 20
"""The driver, or the builds of one recovery, copy at most this many bytes. Further files are only named."""
_CHUNK = 1 << 20

OnCommit = Callable[[str, bool], None]
"""Gets a file that a call of ``on_commit`` is about to write, and whether that replaces all of its content."""


class OldContent:
    """What a file held when it was emptied.

    Attributes
    ----------
    left
        The digest of the file after the code that has emptied it.
    """

    def __init__(self, path: str, size: int, spool: _Spool | None) -> None:
        self.path, self._size = path, size
        self.left = ""
        self._spool, self._offset = spool, None if spool is None else spool.add(path, size)

    def is_lost(self) -> bool:
        """Return False if the file begins with this content again, as it does after the same header."""
        with own_work(), suppress(OSError), open(self.path, "rb") as file:
            is_shorter = os.fstat(file.fileno()).st_size < self._size
            return is_shorter or any(file.read(len(chunk)) != chunk for chunk in self._chunks())
        return True

    def rescue(self) -> str | None:
        """Write the content beside its file, and return that path. None: it has not been kept."""
        if self._offset is None:
            return None
        digest = xxhash.xxh32()  # ranks that have the same content agree on the name, and others never do
        with own_work(), suppress(OSError):
            for chunk in self._chunks():
                digest.update(chunk)
            place = f"{self.path}.old-{digest.hexdigest()}"
            os.makedirs(os.path.dirname(place), exist_ok=True)
            with open(os.open(place, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW, 0o600), "wb") as file:
                file.writelines(self._chunks())
            return place
        return None

    def _chunks(self) -> Iterator[bytes]:
        if self._spool is not None and self._offset is not None:
            for at in range(0, self._size, _CHUNK):
                yield os.pread(self._spool.file.fileno(), min(_CHUNK, self._size - at), self._offset + at)


class _Spool:
    """A temporary file for copies. It is closed with the last `OldContent` that refers to it."""

    def __init__(self) -> None:
        self.file: BinaryIO = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115
        self._size = 0
        weakref.finalize(self, self.file.close)

    def add(self, path: str, size: int) -> int | None:
        """Copy a file, and return where the copy begins. None: there is no room, or another rank has emptied it."""
        offset, copied = self._size, 0
        if offset + size > MOST_KEPT:
            return None
        with suppress(OSError), open(path, "rb") as file:
            while chunk := file.read(min(_CHUNK, size - copied)):
                if os.pwrite(self.file.fileno(), chunk, offset + copied) < len(chunk):
                    return None
                copied += len(chunk)
        if copied < size:
            return None
        self._size += size
        return offset


class _OfThread(threading.local):
    """`taskgraph.testing.run` runs ranks as threads."""

    def __init__(self) -> None:
        self.emptied: dict[str, OldContent] = {}
        self.read: set[str] = set()
        self.spool: _Spool | None = None
        self.is_building = False
        self.keeps: bool | None = None
        self.on_commit: OnCommit | None = None
        self.written: set[str] | None = None


_own = _OfThread()


@contextmanager
def building(*, keeps: bool) -> Iterator[None]:
    """Note the files that the task builder and `init` empty in this context. `keeps`: the job may have written them."""
    before, _own.keeps, _own.is_building = _own.keeps, keeps, True
    try:
        yield
    finally:
        _own.keeps, _own.is_building = before, False


def take_emptied() -> dict[str, OldContent]:
    """Return the files that were emptied since the last call, by path."""
    emptied, _own.emptied, _own.read, _own.spool = _own.emptied, {}, set(), None
    _own.keeps = False  # the code after a job replaces its results, and copying these would be a waste
    return emptied


def pop_emptied() -> list[OldContent]:
    """Return the files that were emptied since the last call. Unlike `take_emptied`, go on watching as before."""
    emptied, _own.emptied = _own.emptied, {}
    return list(emptied.values())


def collect_writes(paths: set[str] | None) -> None:
    """Add the files that this thread writes to a set, as for a call of a pool. None ends that."""
    _own.written = paths


def watch_commits(on_commit: OnCommit | None) -> None:
    """Report the files that this thread's calls of ``on_commit`` write. None ends that."""
    _own.on_commit = on_commit


def note_open(path: str | bytes | os.PathLike[str], flags: int) -> None:
    """Note that a file is about to be opened, with flags as for `os.open`."""
    is_write, replaces = bool(flags & os.O_ACCMODE), bool(flags & os.O_TRUNC)
    if _own.written is not None:
        if is_write and len(_own.written) < MOST_FILES:
            _own.written.add(_absolute(path))
    elif _own.is_building or not (is_job_running() or is_for_steps() or _own.on_commit):
        if replaces:
            _note_emptied(_absolute(path))
        elif not is_write and len(_own.read) < MOST_FILES and frame_of_program() is not None:
            _own.read.add(_absolute(path))
    elif is_write and (on_commit := _own.on_commit) is not None and _is_in_commit_call():
        _own.on_commit = None  # it may write a file itself
        try:
            on_commit(_absolute(path), replaces)
        finally:
            _own.on_commit = on_commit


def hear(event: str, arguments: tuple[Any, ...]) -> None:
    """Take in an audit event."""
    with suppress(TypeError, ValueError, OSError, UsageError):  # a descriptor; or the call or the job will complain
        if event == "open":
            note_open(arguments[0], arguments[2])
        elif event == "os.truncate" and not arguments[1]:
            note_open(arguments[0], os.O_WRONLY | os.O_TRUNC)
        elif event in ("os.remove", "os.rename"):  # the last path is replaced, and may be relative to a directory
            path, directory = os.fsdecode(arguments[event == "os.rename"]), arguments[-1]
            parent = "" if directory == -1 else os.readlink(f"/proc/self/fd/{directory}")
            note_open(os.path.join(parent, path), os.O_WRONLY | os.O_TRUNC)


def _note_emptied(path: str) -> None:
    # Code that has read the file first is rewriting it on purpose, for example without the rows of repeated epochs.
    if path in _own.emptied or path in _own.read or len(_own.emptied) >= MOST_FILES or frame_of_program() is None:
        return
    if _is_in_tempfile():
        return
    with own_work():
        if size := _size_of(path):
            if _own.keeps is None:
                _own.keeps = may_continue_graph(os.environ)
            if _own.keeps and _own.spool is None:
                with suppress(OSError):
                    _own.spool = _Spool()
            _own.emptied[path] = OldContent(path, size, _own.spool if _own.keeps else None)


def _size_of(path: str) -> int:
    """Return the size of an ordinary file, or 0 if there is none."""
    with suppress(OSError, ValueError):
        return status.st_size if stat.S_ISREG((status := os.stat(path)).st_mode) else 0
    return 0


def _absolute(path: str | bytes | os.PathLike[str]) -> str:
    return os.path.abspath(os.fsdecode(path))


def _is_in_tempfile() -> bool:
    """Return whether `tempfile` is removing a file of its own. It may hold the lock that a `_Spool` would wait for."""
    frame = sys._getframe().f_back
    while frame is not None and frame.f_globals is not vars(tempfile):
        frame = frame.f_back
    return frame is not None


def _is_in_commit_call() -> bool:
    frame = sys._getframe().f_back
    while frame is not None and frame.f_code is not CommitCalls.make.__code__:
        frame = frame.f_back
    return frame is not None
