"""Keep the files that a program has opened for writing before its loop.

After a failure that code runs again, and empties them. So their content is a part of the state.
"""

from __future__ import annotations

import gc
import io
import logging
import os
import stat
import sys
import weakref
from collections.abc import Iterator, Mapping
from contextlib import suppress
from typing import Any

from taskgraph.loop.state.adapter import OpenFile, libraries, load_adapters, mark_as_scratch
from taskgraph.loop.state.origin import frame_of_program, own_work

MOST_BYTES = 16 << 20
"""Of a larger file only the size is saved."""
MOST_FILES = 1000

Contents = Mapping[str, tuple[bytes | int, bool]]
"""The content or the size of each file, and whether the loop has changed it, by path."""

log = logging.getLogger(__name__)

_OPEN_FILES = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO


class WrittenFiles:
    """The files that Python has opened for writing outside of the loops.

    Attributes
    ----------
    is_listening
        Whether a file that is opened now belongs to them.
    of_libraries
        The files that libraries hold open.
    """

    def __init__(self) -> None:
        self.is_listening = True
        self.of_libraries: list[OpenFile] = []
        self._opened: dict[str, None] = {}
        self._first: dict[str, tuple[int, int] | None] = {}  # size and time when the loop began; None: it has changed
        self._streams: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._too_large: set[str] = set()
        self._has_looked = False

    def hear(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Note a file that the program opens for writing, given an audit event."""
        if event == "open" and self.is_listening and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            is_path = isinstance(arguments[0], str | bytes | os.PathLike)
            if is_path and len(self._opened) < MOST_FILES and frame_of_program() is not None:
                self._opened[os.path.abspath(os.fsdecode(arguments[0]))] = None

    def begin_loop(self) -> None:
        """Add the files that were opened since the last loop. The first time, add all that are open."""
        self.is_listening = False
        if self._opened or not self._has_looked:
            for stream, path in _open_for_writing():
                if path in self._opened or not self._has_looked:
                    self._streams[stream], self._opened[path] = path, None
                    mark_as_scratch(stream)
        load_adapters()
        self.of_libraries = [one for find in libraries.open_files for one in find()]
        self._opened.update((os.path.abspath(one.path), None) for one in self.of_libraries if one.is_log)
        self.flush()
        for path in self._opened:
            if (status := _status(path)) is not None:
                self._first.setdefault(path, status)
        self._opened.clear()
        self._has_looked = True

    def flush(self) -> None:
        """Write what the program has left in buffers. What was printed so far is not printed again."""
        for stream in (*self._streams, sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()

    def flush_libraries(self) -> None:
        """Do the same for the files of libraries. All ranks call this, since they may have opened one together."""
        for file in self.of_libraries:
            file.flush()

    def take(self) -> Contents:
        """Return what the files contain now."""
        self.flush()
        found: dict[str, tuple[bytes | int, bool]] = {}
        for path, first in self._first.items():
            if (status := _status(path)) is None:
                continue
            if status[0] <= MOST_BYTES:
                with own_work(), suppress(OSError), open(path, "rb") as file:
                    found[path] = file.read(), status != first
            elif status != first:
                found[path] = status[0], True
                self._warn_of_size(path)
        return found

    def _warn_of_size(self, path: str) -> None:
        if path not in self._too_large:
            self._too_large.add(path)
            log.warning(
                "%s has more than %d MiB, and its content is no longer saved. After a failure it is only cut to its "
                "size: open it with 'a' if tg.resuming() else 'w'",
                path,
                MOST_BYTES >> 20,
            )

    def restore(self, contents: Contents, *, only_changed: bool) -> None:
        """Give the files a content that `take` has returned. With `only_changed`, others stay as they are now."""
        self.flush()
        for path, (content, is_changed) in contents.items():
            if (is_changed or not only_changed) and os.path.isfile(path):
                with own_work():
                    _write(path, content)
                self._first[path] = None if is_changed else _status(path)
                for stream in [one for one, name in self._streams.items() if name == path and not one.closed]:
                    stream.seek(0, os.SEEK_END)


def _write(path: str, content: bytes | int) -> None:
    with open(path, "r+b") as file:
        if isinstance(content, bytes):
            file.write(content)
            file.truncate()
        elif os.path.getsize(path) >= content:
            file.truncate(content)
        else:
            log.warning("%s had %d bytes, which the code before the loop has removed", path, content)


def _status(path: str) -> tuple[int, int] | None:
    """Return the size and the time of an ordinary file."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return (found.st_size, found.st_mtime_ns) if stat.S_ISREG(found.st_mode) else None


def _open_for_writing() -> Iterator[tuple[Any, str]]:
    """Yield the files that are open for writing, each with its path. Those that wrap others come first."""
    found = [one for one in gc.get_objects() if type(one) in _OPEN_FILES]
    for stream in sorted(found, key=lambda one: _OPEN_FILES.index(type(one))):
        with suppress(AttributeError, OSError, ValueError):
            has_path = not stream.closed and stream.writable() and isinstance(stream.name, str | os.PathLike)
            if has_path and os.path.samestat(os.fstat(stream.fileno()), os.stat(stream.name)):
                yield stream, os.path.abspath(stream.name)
