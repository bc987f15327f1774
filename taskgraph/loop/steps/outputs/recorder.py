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
from collections.abc import Collection, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from taskgraph.backends.preload import LIBRARY
from taskgraph.errors import UsageError
from taskgraph.loop.steps.outputs.journal import HOME
from taskgraph.loop.steps.outputs.records import LOOP, START, Change, decode

PAUSED = "p"
"""The phase of a thread whose changes are not recorded."""

_NOTES = "n"
_PATH_MAX = 4096
_AT_FDCWD = -100
_SYSTEM = "/dev", "/proc", "/sys", "/run", "/etc", "/usr", "/var", "/tmp"
_FOR_CHILDREN = "TG_JOURNAL"


class _Settings(ctypes.Structure):
    _fields_ = (
        *((name, ctypes.c_int64) for name in ("token", "segment", "budget", "spent_ns", "failures", "has_maps")),
        ("phase", ctypes.c_int64),
        ("root", ctypes.c_char * _PATH_MAX),
        ("directory", ctypes.c_char * _PATH_MAX),
        ("scope", ctypes.c_ubyte * (4 * _PATH_MAX)),
    )


def scope(root: str, named: Sequence[str], own: Sequence[str], *, in_children: bool = False) -> bytes:
    """Return the rules that say which paths are followed. The longest one that matches takes precedence."""
    caches = map(os.environ.get, ("TMPDIR", "XDG_CACHE_HOME"))
    never = [*_SYSTEM, sys.prefix, sys.base_prefix, *filter(None, caches), *own]
    usual = "!" if in_children else "+"
    rules = {"/": usual} | dict.fromkeys(map(os.path.realpath, never), "-") | {root: usual}
    rules |= dict.fromkeys(named, "!") | {os.path.join(root, HOME): "-"}
    return b"".join(os.fsencode(f"{rules[path]}{path}\0") for path in sorted(rules, key=len, reverse=True)) + b"\0"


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
        library.tg_journal_process.restype, library.tg_journal_opening.restype = ctypes.c_int64, ctypes.c_char_p
        self._memory, self._notes = library.tg_journal_make_memory(), -1
        os.ftruncate(self._memory, ctypes.sizeof(_Settings))
        self.settings = _Settings.from_buffer(mmap.mmap(self._memory, 0))
        self.settings.token, self.settings.root = secrets.randbits(62) + 1, os.fsencode(root)
        if not library.tg_journal_attach(_name_of(self._memory).encode(), ctypes.c_int64(self.settings.token)):
            raise OSError("/proc is not mounted")
        self._open: Counter[bytes] = Counter()

    def follow(self, rules: bytes, *, in_children: bool) -> None:
        """Follow the paths of a `scope`."""
        if len(rules) > len(self.settings.scope):
            raise UsageError("outputs= has too many paths: name their directories instead")
        ctypes.memmove(self.settings.scope, rules, len(rules))
        if in_children:
            os.environ[_FOR_CHILDREN] = self.address

    @property
    def address(self) -> str:
        """What the library of a child process needs to record by these settings."""
        return f"{self.settings.token}{_name_of(self._memory)}"

    def follows(self, path: str) -> bool:
        """Return whether a real path may be an output."""
        return bool(self._library.tg_journal_is_output(os.fsencode(path)))

    def record_start(self, directory: Path | None) -> None:
        """Record the code before the loop. Without a directory nothing is kept, and the records stay in memory."""
        if directory is None:
            self._notes = self._library.tg_journal_make_memory()
        self.settings.directory = os.fsencode(directory or _name_of(self._notes))
        self.settings.phase = ord(_NOTES if directory is None else START)

    def records_of_start(self) -> list[Change]:
        """Return what this process has recorded of the code before the loop."""
        log = Path(_name_of(self._notes) if self._notes >= 0 else f"{os.fsdecode(self.settings.directory)}/0.log")
        own = f"{self._library.tg_journal_process():x}"
        records = decode(log.read_bytes()) if log.exists() else []
        return [one for one in records if self._notes >= 0 or one.process == own]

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
        """Record the change that an audit event announces."""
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
            library.tg_journal_removing(_at(arguments[1]), path)
        elif event == "os.rename":
            library.tg_journal_renaming(_at(arguments[2]), path, _at(arguments[3]), os.fsencode(arguments[1]))
        elif event in ("os.mkdir", "os.link", "os.symlink"):
            made = path if event == "os.mkdir" else os.fsencode(arguments[1])
            library.tg_journal_making(_at(arguments[-1]), made, event == "os.mkdir")

    def _opening(self, path: str | bytes, flags: int) -> None:
        found = self._library.tg_journal_opening(os.fsencode(path), flags)
        if found and self.settings.phase == ord(LOOP):
            self._open[found] += 1


def _name_of(fd: int) -> str:
    return f"/proc/{os.getpid()}/fd/{fd}"


def _at(directory: int) -> int:
    return _AT_FDCWD if directory == -1 else directory
