"""Tell the compiled library of this process which files to follow, and where to record their changes.

``taskgraph run`` preloads the library, which then sees the calls of all code. Otherwise it is loaded here, and Python's
audit events stand for the calls.
"""

from __future__ import annotations

import ctypes
import mmap
import os
import secrets
import sys
from collections import Counter
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from taskgraph.errors import UsageError
from taskgraph.launch.preload import LIBRARY
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.records import LOOP, START, Change, decode

PAUSED = "p"
"""The phase of a thread whose changes are not recorded."""

_NOTES = "n"
_PATH_MAX = 4096
_AT_FDCWD = -100
_FOR_CHILDREN = "TG_JOURNAL"


class _Settings(ctypes.Structure):
    """What a rank tells its library and those of its children. ``Settings`` in ``journal.h`` has the same fields.

    Attributes
    ----------
    token
        Shows a child that it has found the right memory.
    segment, phase, directory
        Where the records go.
    budget
        The bytes that a process may keep in a segment.
    spent_ns, failures, has_maps
        The library tells the time that copies took, the records that it lost, and whether a file was mapped.
    rank_process
        The process of the rank, for the names of the logs.
    clock_ns
        What to add to the clock of this host.
    born_ns
        When the job began. A file that nobody has touched since is not the job's.
    is_relaunch
        Whether the code before the loop finds the work of an unfinished job.
    loop, step
        The `Progress` by which the current steps are over. In the code between loops of a relaunch, `step` is 1.
    root, previous, scope
        The working directory, the directory of a `PreviousRun`, and the rules of `scope.py`.
    """

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("token", "segment", "budget", "spent_ns", "failures", "has_maps")),
        *((name, ctypes.c_int64) for name in ("phase", "rank_process", "clock_ns", "born_ns", "is_relaunch")),
        *((name, ctypes.c_int64) for name in ("loop", "step")),
        *((name, ctypes.c_char * _PATH_MAX) for name in ("root", "directory", "previous")),
        ("scope", ctypes.c_ubyte * (4 * _PATH_MAX)),
    )


class FileRecorder:
    """The library in this process. It records nothing until it is told where.

    Attributes
    ----------
    is_preloaded
        Whether it sees the calls of compiled code.
    settings
        The memory that it shares with this object, and with child processes.

    Raises
    ------
    OSError
        The library cannot be loaded.
    """

    def __init__(self, root: str) -> None:
        self.is_preloaded = hasattr(ctypes.CDLL(None), "tg_journal_attach")
        self._library = library = ctypes.CDLL(None if self.is_preloaded else str(LIBRARY))
        library.tg_journal_process.restype = ctypes.c_int64
        self._memory, self._notes = library.tg_journal_make_memory(), -1
        os.ftruncate(self._memory, ctypes.sizeof(_Settings))
        self.settings = _Settings.from_buffer(mmap.mmap(self._memory, 0))
        self.settings.token, self.settings.root = secrets.randbits(62) + 1, os.fsencode(root)
        if not library.tg_journal_attach(_name_of(self._memory).encode(), ctypes.c_int64(self.settings.token)):
            raise OSError("/proc is not mounted")
        self.settings.rank_process = library.tg_journal_process()
        self._open: Counter[bytes] = Counter()

    def follow(self, rules: bytes) -> None:
        """Follow the paths of a `scope`."""
        if len(rules) > len(self.settings.scope):
            raise UsageError("outputs= has too many paths: list their directories instead")
        ctypes.memmove(self.settings.scope, rules, len(rules))

    def follow_children(self) -> None:
        """Let the programs that this process starts record too."""
        if self.is_preloaded:
            os.environ[_FOR_CHILDREN] = self.address

    @property
    def address(self) -> str:
        """What the library of a child process needs to record by these settings."""
        return f"{self.settings.token}{_name_of(self._memory)}"

    def follows(self, path: str) -> bool:
        """Return whether a real path may be an output."""
        return bool(self._library.tg_journal_is_followed(os.fsencode(path)))

    def record_start(self, directory: Path | None) -> None:
        """Record the code before the loop. Without a directory nothing is kept, and the records stay in memory."""
        self._library.tg_journal_forget()
        if self._notes >= 0:
            os.close(self._notes)
        self._notes = self._library.tg_journal_make_memory() if directory is None else -1
        self.settings.directory = os.fsencode(directory or _name_of(self._notes))
        self.settings.phase = ord(_NOTES if directory is None else START)

    @property
    def keeps_start(self) -> bool:
        """Whether the code before the loop has been recorded with copies."""
        return self._notes < 0

    def records_of_start(self) -> list[Change]:
        """Return what this process and its children have recorded of the code before the loop."""
        if self._notes >= 0:
            return decode(Path(_name_of(self._notes)).read_bytes(), is_strict=False)
        logs, own = ChangeLogs(Path(os.fsdecode(self.settings.directory))), f".{self.settings.rank_process:x}."
        spans = logs.spans() if logs.directory.exists() else []
        spans = [one._replace(names=tuple(name for name in one.names if own in name)) for one in spans]
        return logs.read(spans, is_strict=False)

    def record_loop(self, directory: Path, segment: int, budget: int) -> None:
        """Record the steps, and keep at most `budget` bytes in each segment."""
        self.stop()
        self._library.tg_journal_forget()
        self.settings.directory, self.settings.segment, self.settings.budget = os.fsencode(directory), segment, budget
        self.settings.phase = ord(LOOP)

    def stop(self) -> None:
        """Record nothing more."""
        self.settings.phase = 0
        self._open.clear()
        self._library.tg_journal_end_segment()

    def begin_segment(self, segment: int) -> None:
        """Record into the next segment."""
        self.settings.segment = segment
        self._library.tg_journal_end_segment()

    def note(self, kind: str, path: str) -> None:
        """Add a record that says no more than its kind."""
        self._library.tg_journal_note(kind.encode(), os.fsencode(path))

    def disown(self, path: str) -> None:
        """Keep no bytes of a file that is not the job's."""
        self._library.tg_journal_disown(os.fsencode(path))

    @contextmanager
    def phase(self, phase: str) -> Iterator[None]:
        """Let the changes of this thread belong to another phase."""
        old = self._library.tg_journal_set_thread_phase(ord(phase))
        try:
            yield
        finally:
            self._library.tg_journal_set_thread_phase(old)

    def flush(self, fd: int) -> int:
        """Flush a stream of C++. Return 1 if the descriptor has a stream, 0 if not, and -1 if that is not found."""
        return int(self._library.tg_journal_flush(fd))

    def hold(self, path: str, fd: int, unseen: int | None) -> None:
        """Record that a file is open at a boundary, and keep its bytes from `unseen` on. With fd -1 it is mapped."""
        if not self.is_preloaded and os.fsencode(path) not in self._open:
            self._opening(path, os.O_WRONLY | os.O_APPEND)
        offset = ctypes.c_int64(sys.maxsize if unseen is None else unseen)
        self._library.tg_journal_hold(os.fsencode(path), fd, offset, self.is_preloaded)

    def settle(self, but: Collection[str]) -> None:
        """Record how the program has left the files that it has closed. No audit event tells that."""
        for path in [one for one in list(self._open) if os.fsdecode(one) not in but]:
            for _ in range(self._open.pop(path)):
                self._library.tg_journal_closed(path)

    def settle_all(self) -> None:
        """Do the same for those that are open, since the process may end without closing them."""
        self._library.tg_journal_settle()

    def hear(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Record the change that an audit event announces. Raise OSError if the library refuses it."""
        if self.is_preloaded or not self.settings.phase or not isinstance(arguments[0], str | bytes | os.PathLike):
            return
        library, path = self._library, os.fsencode(arguments[0])
        if event == "open" and arguments[2] & (os.O_ACCMODE | os.O_CREAT):
            self._opening(path, arguments[2])
        elif event == "os.truncate":
            self._opening(path, os.O_RDWR)
        elif event == "sqlite3.connect" and path and not path.startswith((b":memory:", b"file:")):
            for suffix in (b"", b"-journal", b"-wal"):
                self._opening(path + suffix, os.O_RDWR | os.O_CREAT)
        elif event in ("os.remove", "os.rmdir"):
            _check(library.tg_journal_removing(_at(arguments[1]), path), path)
        elif event == "os.rename":
            target = os.fsencode(arguments[1])
            _check(library.tg_journal_renaming(_at(arguments[2]), path, _at(arguments[3]), target), path)
        elif event in ("os.mkdir", "os.link", "os.symlink"):
            made = path if event == "os.mkdir" else os.fsencode(arguments[1])
            library.tg_journal_making(_at(arguments[-1]), made, event == "os.mkdir")

    def _opening(self, path: str | bytes, flags: int) -> None:
        found = ctypes.create_string_buffer(_PATH_MAX)
        _check(self._library.tg_journal_opening(os.fsencode(path), flags, found), path)
        if found.value and self.settings.phase in (ord(LOOP), ord(START)):
            self._open[found.value] += 1


def is_child_of_rank() -> bool:
    """Return whether the library of this process records for a rank that has started it. Ask before `FileRecorder`."""
    return _FOR_CHILDREN in os.environ


def _check(error: int, path: str | bytes) -> None:
    if error:
        raise OSError(error, os.strerror(error), os.fsdecode(path))


def _name_of(fd: int) -> str:
    return f"/proc/{os.getpid()}/fd/{fd}"


def _at(directory: int) -> int:
    return _AT_FDCWD if directory == -1 else directory
