"""Store in each snapshot the small files that Python opened for writing before the loop.

After a failure, the setup code runs again and may empty these files. The journal normally undoes that, but it is not
available if the job resumes in a new pod or on another host's local disk.
"""

from __future__ import annotations

import gc
import io
import os
import stat
import sys
import tempfile
import weakref
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from taskgraph.core.system.file_clock import wait_until_distinct
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import frame_of_program, own_work
from taskgraph.loops.outputs import reasons
from taskgraph.state.outputs.locks import opened
from taskgraph.state.outputs.stash import Stash
from taskgraph.state.registry.adapter import instances_of, mark_as_scratch

MOST_BYTES = 16 << 20
"""The size limit for storing a file's content. For a larger file, only the size is stored."""
MOST_FILES = 1000

Contents = Mapping[str, tuple[bytes | int, bool]]
"""For each path: the file's content (or its size, if it is too large), and whether the loop has changed the file."""

log = shared_logger(__name__)

_OPEN_FILES = io.TextIOWrapper, io.BufferedWriter, io.BufferedRandom, io.FileIO


class WrittenFiles:
    """The files that Python has opened for writing outside the loops, by their real paths.

    Attributes
    ----------
    is_listening
        Whether newly opened files are added, which is the case outside the loops.
    emptied
        The files that were open in mode ``"w"`` or ``"x"`` when a loop began.
    made
        The files that this process created or truncated by opening them.
    """

    def __init__(self) -> None:
        self.is_listening = True
        self.emptied: set[str] = set()
        self.made: set[str] = set()
        self._opened: dict[str, bool] = {}  # for each path, whether opening it created or truncated the file
        # Each file's size and mtime when the loop began, or None if the loop of an earlier launch changed the file.
        self._first: dict[str, tuple[int, int] | None] = {}
        self._streams: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()
        self._too_large: set[str] = set()
        self._has_looked = False

    def __contains__(self, path: object) -> bool:
        return path in self._first

    def hear(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Handle an audit event: if the program opens a file for writing, note its path."""
        if event == "open" and self.is_listening and arguments[2] & (os.O_WRONLY | os.O_RDWR):
            is_path = isinstance(arguments[0], str | bytes | os.PathLike)
            if is_path and len(self._opened) < MOST_FILES and frame_of_program() is not None:
                path = os.path.abspath(os.fsdecode(arguments[0]))
                is_made = bool(arguments[2] & os.O_TRUNC) or _status(path) is None
                self._opened[path] = is_made or self._opened.get(path, False)

    def begin_loop(self, logs: Iterable[str]) -> None:
        """Add the files that were opened since the last loop, and the log files `logs`.

        The first call also adds every file that Python currently has open for writing.
        """
        self.is_listening = False
        with own_work():
            paths = dict.fromkeys(map(os.path.realpath, [*self._opened, *logs]))
            self.made.update(os.path.realpath(path) for path, is_made in self._opened.items() if is_made)
        if self._opened or not self._has_looked:
            for stream, path in _open_for_writing():
                if path in paths or not self._has_looked:
                    self._streams[stream], paths[path] = path, None
                    self.emptied.update([path] if str(getattr(stream, "mode", ""))[:1] in ("w", "x") else [])
                    mark_as_scratch(stream)
        self.flush()
        added = paths.keys() - _standard_streams() - self._first.keys()
        found = {path: status for path in added if (status := _status(path)) is not None}
        wait_until_distinct(stamp for size, stamp in found.values() if size)  # a step may write as many bytes again
        self._first |= found
        self._opened.clear()
        self._has_looked = True

    def flush(self) -> None:
        """Flush the program's streams, and standard output and error, so that a failure loses no earlier output."""
        for stream in (*self._streams, sys.stdout, sys.stderr):
            with suppress(AttributeError, OSError, ValueError):
                stream.flush()

    def take(self, is_wanted: Callable[[str], bool], has_journal: Callable[[str], bool]) -> Contents:
        """Return the current contents of the files that `is_wanted` accepts.

        Warn about a changed file that is too large to store, unless `has_journal` says that the journal tracks it.
        """
        found: dict[str, tuple[bytes | int, bool]] = {}
        for path, first in self._first.items():
            if not is_wanted(path) or (status := _status(path)) is None:
                continue
            if status[0] <= MOST_BYTES:
                with own_work(), suppress(OSError), opened(path) as file:
                    found[path] = file.read(), status != first
            elif status != first:
                found[path] = status[0], True
                if not has_journal(path):
                    self._warn_of_size(path)
        return found

    def changed(self) -> list[str]:
        """Return the files that the loops have changed."""
        return [path for path, first in self._first.items() if _status(path) != first]

    def appending(self) -> dict[str, int]:
        """Return the files that the program has open to append, with their descriptors."""
        streams = ((one, path) for one, path in self._streams.items() if not one.closed)
        return {path: one.fileno() for one, path in streams if str(getattr(one, "mode", "")).startswith("a")}

    def _warn_of_size(self, path: str) -> None:
        if path not in self._too_large:
            self._too_large.add(path)
            log.warning(
                "%s is larger than %d MiB, so its content is no longer saved. After a failure the file is truncated "
                "to its saved size, but overwritten data is not restored. "
                "Use open(path, 'a' if tg.resuming() else 'w')",
                path,
                MOST_BYTES >> 20,
            )

    def restore(self, path: str, content: bytes | int, stash: Stash) -> str:
        """Restore a file to a `content` from `take`. Return why the file was left alone, or an empty string on success.

        Only two things may be removed: bytes that follow the saved content, and what the setup code has just written to
        a file that it created or emptied. Any other difference may be somebody else's work.
        """
        # Snapshots of earlier releases have the path as the program gave it, with unresolved links.
        file = Path(path := os.path.realpath(path))
        if not file.exists():
            file.parent.mkdir(parents=True, exist_ok=True)
            file.touch()
            self.made.add(path)
        size, is_new = file.stat().st_size, path in self.made or path in self.emptied
        with opened(file, writes=True) as stream:
            if isinstance(content, int):
                if size < content:
                    return reasons.LOST if is_new else reasons.SHORTER
                stash.keep(file, content, size)
                stream.truncate(content)
            elif (found := stream.read(len(content))) == content:
                stash.keep(file, len(content), size)
                stream.truncate(len(content))
            elif is_new:
                stash.keep(file, len(content) if content.startswith(found) else 0, size)
                stream.seek(0)
                stream.write(content)
                stream.truncate()
            else:
                return reasons.SHORTER if size < len(content) else reasons.DISTURBED
        return ""

    def go_on(self, changed: Iterable[str], offsets: Mapping[int, int]) -> None:
        """Continue after a resume: mark the files that an earlier launch `changed`, and reposition Python's streams.

        A stream whose descriptor is in `offsets` moves to that offset. Any other stream of a changed file moves to the
        end.
        """
        self._first |= dict.fromkeys(changed)
        for stream in [one for one in self._streams if not one.closed and type(_raw(one)) is io.FileIO]:
            with suppress(OSError):  # the stream may not be seekable, such as a pipe
                if stream.fileno() in offsets:
                    # Seek to the end first to discard the buffer, whose content may be stale.
                    stream.seek(0, os.SEEK_END)
                    stream.seek(offsets[stream.fileno()])
                elif self._first.get(self._streams[stream], ()) is None:
                    stream.seek(0, os.SEEK_END)

    def rename(self, names: Mapping[str, str]) -> None:
        """Update the `name` of streams that were reconnected to other files, since the program may read that attribute.

        `names` maps the path that a stream was opened with to the path that it now writes.
        """
        for stream, path in self._streams.items():
            if path in names and type(stream) is io.FileIO:
                stream.name = names[path]
        # A `NamedTemporaryFile` deletes its file by the name that its closer object holds, so update that name too.
        for closer in instances_of(vars(tempfile)["_TemporaryFileCloser"]) if names else ():
            closer.name = names.get(os.path.realpath(closer.name), closer.name)


def _standard_streams() -> set[str]:
    """Return the files that standard output and error go to. The launcher and other processes write them too."""
    return {os.path.realpath(f"/proc/self/fd/{fd}") for fd in (1, 2)}


def _raw(stream: Any) -> Any:
    binary = getattr(stream, "buffer", stream)
    return getattr(binary, "raw", binary)


def _status(path: str) -> tuple[int, int] | None:
    """Return the size and mtime of a regular file, or None if there is no regular file at `path`."""
    try:
        found = os.stat(path)
    except OSError:
        return None
    return (found.st_size, found.st_mtime_ns) if stat.S_ISREG(found.st_mode) else None


def _open_for_writing() -> Iterator[tuple[Any, str]]:
    """Yield Python's file objects that are open for writing, with their paths. Wrappers precede what they wrap."""
    found = [one for one in gc.get_objects() if type(one) in _OPEN_FILES]
    for stream in sorted(found, key=lambda one: _OPEN_FILES.index(type(one))):
        with suppress(AttributeError, OSError, ValueError):
            if not stream.closed and stream.writable() and not isinstance(getattr(stream, "name", ""), int):
                path = os.readlink(f"/proc/self/fd/{stream.fileno()}")
                if os.path.samestat(os.fstat(stream.fileno()), os.stat(path)):
                    yield stream, path
