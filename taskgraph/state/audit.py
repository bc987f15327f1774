"""Notice which files this process opens, from the import of taskgraph on. There is one audit hook for all purposes."""

from __future__ import annotations

import os
import stat
import sys
import threading
import types
import zlib
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from typing import Any

from taskgraph._native.state.interpreter import listen
from taskgraph.core.system.origin import frame_of_program, has_own_files, is_installed
from taskgraph.state.adapter import load_adapters

MOST_FILES = 1000
"""Only the first files are remembered: so many that were read, and as many that were overwritten."""

listeners: list[Callable[[str, tuple[Any, ...]], None]] = []
"""Others that are told of each event, with its name and arguments. What they raise reaches the program."""

_read: dict[str, frozenset[str]] = {}  # with the modules through which the program has read each file
_overwritten: dict[str, None] = {}
_versions: dict[int, dict[str, int]] = {}  # by thread

_WRITES = os.O_WRONLY | os.O_RDWR | os.O_TRUNC
_STAT = os.stat
_STORING = "core.system", "core.etcd", "core.snapshots", "core.replicas", "core.checkpoints", "notices"
_WITH_ONLY_OWN_FILES = tuple(f"taskgraph.{name}" for name in _STORING)
"""What these open is ours, whoever has called them."""
_RUNNING = "core.engine", "core.watch", "core.rank", "core.base_job", "launch", "loops.outputs", "state.emptied_files"
_WITH_OWN_FILES = ("importlib", *_WITH_ONLY_OWN_FILES, *(f"taskgraph.{name}" for name in _RUNNING))


def files_read() -> list[str]:
    """Return the files that the program has opened for reading, itself or through a library, by absolute path.

    Imports do not count, nor does what belongs to an installed package, or what a library reads for itself.
    """
    load_adapters()
    return [path for path, modules in list(_read.items()) if not any(map(has_own_files, modules))]


def files_overwritten() -> list[str]:
    """Return the files that existed when this process opened them for writing, removed, moved or replaced them.

    The engine's own files do not count.
    """
    return list(_overwritten)


@contextmanager
def versions_read() -> Iterator[dict[str, int]]:
    """Collect the files that the program reads in this context and thread, each with a checksum of size and time."""
    thread = threading.get_ident()
    versions = _versions[thread] = {}
    try:
        yield versions
    finally:
        _versions.pop(thread, None)


def _hear(event: str, arguments: tuple[Any, ...]) -> None:
    if (caller := sys._getframe().f_back) and str(caller.f_globals.get("__name__")).startswith(_WITH_ONLY_OWN_FILES):
        return  # these files are ours, and looking at them would slow a recovery down
    if event == "open":
        path, _, flags = arguments
        if flags & _WRITES:
            _note_overwritten(path)
        if not flags & (os.O_WRONLY | os.O_TRUNC):
            _note_read(path)
            _note_version(path)
    elif event == "os.truncate":
        _note_overwritten(arguments[0])
    elif event in ("os.remove", "os.rename"):
        half = len(arguments) // 2  # the paths, and then the directories that they are relative to
        for path, directory in zip(arguments[:half], arguments[half:], strict=True):
            if directory == -1:
                _note_overwritten(path)
    for listener in listeners:
        listener(event, arguments)


def _note_read(path: object) -> None:
    if len(_read) < MOST_FILES and (program := frame_of_program()) is not None:
        place = _ordinary_file(path)
        if place and place not in _read and not is_installed(place):
            _read[place] = frozenset(_callers(program))


def _note_version(path: object) -> None:
    versions = _versions.get(threading.get_ident())
    if versions is None or len(versions) >= MOST_FILES or frame_of_program() is None:
        return
    if (place := _ordinary_file(path)) and not is_installed(place):
        with suppress(OSError):
            status = _STAT(place)
            versions[place] = zlib.crc32(f"{status.st_size} {status.st_mtime_ns}".encode())


def _note_overwritten(path: object) -> None:
    if len(_overwritten) < MOST_FILES and (place := _ordinary_file(path)) and place not in _overwritten:
        ours = (one for one in _callers(None) if one.startswith(("taskgraph.", "importlib")) and "sandbox" not in one)
        if not next(ours, "").startswith(_WITH_OWN_FILES):
            _overwritten[place] = None


def _callers(last: types.FrameType | None) -> Iterator[str]:
    """Yield the modules whose functions have led here, from the innermost one up to a frame."""
    frame: types.FrameType | None = sys._getframe(1)
    while frame is not None and frame is not last:
        if frame.f_globals is not globals():
            yield str(frame.f_globals.get("__name__"))
        frame = frame.f_back


def _ordinary_file(path: object) -> str:
    """Return the absolute path of an ordinary file that exists, or else an empty text."""
    if not isinstance(path, str | bytes | os.PathLike):
        return ""
    try:
        place = os.path.abspath(os.fsdecode(path))
        return place if stat.S_ISREG(_STAT(place).st_mode) else ""
    except (OSError, ValueError):  # the call that has caused the event says what is wrong
        return ""


def watch() -> None:
    """Install the audit hook. Python cannot remove one."""
    listen(_hear)
