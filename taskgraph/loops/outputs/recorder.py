"""Control the C library that records file changes: which paths it tracks, and where it writes its records.

``taskgraph run`` preloads the library (`taskgraph/_native/journal/`), which then intercepts the libc calls of all code
in the process. Without preloading, this module loads the library and forwards Python's audit events to it. Changes that
compiled code makes are then not seen.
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
from taskgraph.loops.outputs.own_logs import LogRing, OwnLogs
from taskgraph.loops.outputs.records import LOOP, START, Change, decode

PAUSED = "p"
"""The phase of a thread whose changes are not recorded."""

_NOTES = "n"
_PATH_MAX = 4096
_AT_FDCWD = -100
_FOR_CHILDREN = "TG_JOURNAL"


class _Settings(ctypes.Structure):
    """Memory that a rank shares with the library, in its own process and in its children.

    The layout must match ``Settings`` in ``journal.h``.

    Attributes
    ----------
    token
        A random number by which a child process verifies that it has mapped the right memory.
    segment, phase, directory
        The current segment, the current phase (0 turns recording off), and the directory for the logs.
    budget
        How many bytes of old content each process may copy per segment.
    spent_ns, failures, has_maps
        Set by the library: the time spent on copies, the number of records that it could not write, and whether a
        tracked file was mapped into memory.
    rank_process
        The library's id for the rank's own process, which is part of the names of the logs.
    clock_ns
        An offset that is added to this host's clock, so that the records of different hosts can be ordered.
    born_ns
        When the job began. A file that has not changed since then does not belong to the job.
    is_relaunch
        Whether the setup code runs among the results of an unfinished job.
    loop, step
        The `Progress` at which the steps now running are certain to be over. While a relaunch runs the code between
        loops, `step` is 1, which distinguishes that code's records from those of the code before the first loop.
    root, previous, scope
        The working directory, the directory of a `PreviousRun`, and the rules from `scope.py`.
    opened_logs
        Set by the library: the logs that it has opened, for `OwnLogs`.
    """

    _fields_ = (
        *((name, ctypes.c_int64) for name in ("token", "segment", "budget", "spent_ns", "failures", "has_maps")),
        *((name, ctypes.c_int64) for name in ("phase", "rank_process", "clock_ns", "born_ns", "is_relaunch")),
        *((name, ctypes.c_int64) for name in ("loop", "step")),
        *((name, ctypes.c_char * _PATH_MAX) for name in ("root", "directory", "previous")),
        ("scope", ctypes.c_ubyte * (4 * _PATH_MAX)),
        ("opened_logs", LogRing),
    )


class FileRecorder:
    """The recording library in this process. It records nothing until `record_start` or `record_loop` is called.

    Attributes
    ----------
    is_preloaded
        Whether the library was preloaded, and therefore sees the calls of compiled code.
    settings
        The memory that this object shares with the library and with child processes.
    own_logs
        The logs of this process and its children in the directory to which it records.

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
        self.own_logs = self._logs_in(Path(os.devnull))

    def _logs_in(self, directory: Path) -> OwnLogs:
        return OwnLogs(ChangeLogs(directory), self.settings.opened_logs, self.settings.rank_process)

    def follow(self, rules: bytes) -> None:
        """Set the paths to track. `rules` is the result of `taskgraph.loops.outputs.scope.scope`."""
        if len(rules) > len(self.settings.scope):
            raise UsageError("outputs= has too many paths: list their directories instead")
        ctypes.memmove(self.settings.scope, rules, len(rules))

    def follow_children(self) -> None:
        """Make the programs that this process starts record their changes too, if the library is preloaded."""
        if self.is_preloaded:
            os.environ[_FOR_CHILDREN] = self.address

    @property
    def address(self) -> str:
        """The token and the path by which the library in a child process attaches to `settings`."""
        return f"{self.settings.token}{_name_of(self._memory)}"

    def follows(self, path: str) -> bool:
        """Return whether changes to `path` are tracked. The path must have its symbolic links resolved."""
        return bool(self._library.tg_journal_is_followed(os.fsencode(path)))

    def record_start(self, directory: Path | None) -> None:
        """Begin recording the setup code. If `directory` is None, records stay in memory and no copies are made."""
        self._library.tg_journal_forget()
        if self._notes >= 0:
            os.close(self._notes)
        self._notes = self._library.tg_journal_make_memory() if directory is None else -1
        if directory is not None and directory != self.own_logs.logs.directory:
            self.own_logs = self._logs_in(directory)
        self.settings.directory = os.fsencode(directory or _name_of(self._notes))
        self.settings.phase = ord(_NOTES if directory is None else START)

    @property
    def keeps_start(self) -> bool:
        """Whether the setup code was recorded on disk, with copies of the content that it destroyed."""
        return self._notes < 0

    def records_of_start(self) -> list[Change]:
        """Return the records that this process and its children wrote during the setup code."""
        if self._notes >= 0:
            return decode(Path(_name_of(self._notes)).read_bytes(), is_strict=False)
        return self.own_logs.logs.read(self.own_logs.spans(), is_strict=False)

    def record_loop(self, directory: Path, segment: int, budget: int) -> None:
        """Begin recording the steps in `directory`, and copy at most `budget` bytes of old content per segment."""
        self.stop()
        self._library.tg_journal_forget()
        self.own_logs = self._logs_in(directory)
        self.settings.directory, self.settings.segment, self.settings.budget = os.fsencode(directory), segment, budget
        self.settings.phase = ord(LOOP)

    def stop(self) -> None:
        """Stop recording."""
        self.settings.phase = 0
        self._open.clear()
        self._library.tg_journal_end_segment()

    def begin_segment(self, segment: int) -> None:
        """End the current segment, and write further records to `segment`."""
        self.settings.segment = segment
        self._library.tg_journal_end_segment()

    def note(self, kind: str, path: str) -> None:
        """Add a record that has only a `kind` and a `path`."""
        self._library.tg_journal_note(kind.encode(), os.fsencode(path))

    def disown(self, path: str) -> None:
        """Tell the library that the job does not own `path`, so that its old content is not copied."""
        self._library.tg_journal_disown(os.fsencode(path))

    @contextmanager
    def phase(self, phase: str) -> Iterator[None]:
        """Record the calling thread's changes under `phase` within this context."""
        old = self._library.tg_journal_set_thread_phase(ord(phase))
        try:
            yield
        finally:
            self._library.tg_journal_set_thread_phase(old)

    def flush(self, fd: int) -> int:
        """Flush the C++ stream that writes to `fd`.

        Return 1 if the descriptor has a stream, 0 if it has none, and -1 if it has one that cannot be found.
        """
        return int(self._library.tg_journal_flush(fd))

    def hold(self, path: str, fd: int, unseen: int | None) -> None:
        """Record that a file is open at a boundary.

        Parameters
        ----------
        fd
            The file's descriptor, or -1 if the file is mapped into memory.
        unseen
            The offset from which writes may overwrite the file without passing through the library. The content from
            there on is copied now. None: copy nothing.
        """
        if not self.is_preloaded and os.fsencode(path) not in self._open:
            self._opening(path, os.O_WRONLY | os.O_APPEND)
        offset = ctypes.c_int64(sys.maxsize if unseen is None else unseen)
        self._library.tg_journal_hold(os.fsencode(path), fd, offset, self.is_preloaded)

    def settle(self, but: Collection[str]) -> None:
        """Record as closed all files that audit events reported as opened, except the paths in `but`.

        Python has no audit event for closing a file, so the caller passes the files that are still open.
        """
        for path in [one for one in list(self._open) if os.fsdecode(one) not in but]:
            for _ in range(self._open.pop(path)):
                self._library.tg_journal_closed(path)

    def settle_all(self) -> None:
        """Record the size and mtime of the files that are still open, since the process may never close them."""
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
            _check(library.tg_journal_removing(_at(arguments[1]), path, event == "os.remove"), path)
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
    """Return whether a rank has started this process and records its changes.

    Call this before `FileRecorder.follow_children`, which sets the same environment variable in the rank itself.
    """
    return _FOR_CHILDREN in os.environ


def _check(error: int, path: str | bytes) -> None:
    if error:
        raise OSError(error, os.strerror(error), os.fsdecode(path))


def _name_of(fd: int) -> str:
    return f"/proc/{os.getpid()}/fd/{fd}"


def _at(directory: int) -> int:
    return _AT_FDCWD if directory == -1 else directory
