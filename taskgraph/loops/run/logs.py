"""Output files from ``comm.open``, which contain each line exactly once even if steps are repeated.

A task buffers what its program writes. At each boundary, it passes the buffered bytes and their file offset to
`on_commit`, which writes them once the steps can no longer be rolled back. The write is idempotent: if a failure makes
the call run again, the same bytes go to the same offset.
"""

from __future__ import annotations

import fcntl
import os
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Protocol

from taskgraph.core.system.invocation import shown
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.state.outputs.emptied import size_of
from taskgraph.state.registry.gaps import Gap, GapReporter


class Piece(NamedTuple):
    """The bytes that a task has written to one file between two boundaries.

    Attributes
    ----------
    start
        The file offset of the first byte.
    """

    path: str
    start: int
    data: bytes

    @property
    def end(self) -> int:
        """The size of the file once this piece is written."""
        return self.start + len(self.data)

    def write(self) -> None:
        """Truncate the file to `start`, and append the data."""
        with open(os.open(self.path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o666), "wb") as file:
            size = os.fstat(file.fileno()).st_size
            file.truncate(min(size, self.start))
            file.seek(0, os.SEEK_END)
            file.write(self.data)


class Writer(Protocol):
    """The task that a `LogFile` belongs to."""

    def write_log(self, path: str, data: bytes) -> None:
        """Append to a file."""

    def tell_log(self, path: str) -> int:
        """Return the size that a file will have once the buffered data is written."""

    def close_log(self, path: str) -> None:
        """Close a file."""


class LogFile:
    """What ``comm.open`` returns. `print`, `csv.writer`, `numpy.savetxt` and `logging` can write to it.

    Attributes
    ----------
    name
        The absolute path of the file.
    encoding
        The encoding of text. None if the file is in binary mode.
    closed
        Whether `close` was called.
    """

    # `_task` is a slot, so that code that recursively follows `vars` does not reach all of taskgraph through it.
    __slots__ = ("__dict__", "__weakref__", "_task")

    def __init__(self, task: Writer, name: str, encoding: str | None) -> None:
        self._task = task
        self.name = name
        self.encoding = encoding
        self.closed = False

    def write(self, data: str | bytes) -> int:
        """Append text, or bytes if the file was opened for them. Return the length of `data`."""
        if self.closed:
            raise ValueError(f"{self.name} is closed")
        if self.encoding is None:
            self._task.write_log(self.name, bytes(data))  # type: ignore[arg-type]  # a str raises TypeError
        elif isinstance(data, str):
            self._task.write_log(self.name, data.encode(self.encoding))
        else:
            raise TypeError(
                f"{self.name} takes str, not {type(data).__name__}: open it with mode 'wb' or 'ab' for bytes"
            )
        return len(data)

    def writelines(self, lines: Iterable[str | bytes]) -> None:
        """Append all lines. They need to contain their line ends."""
        for line in lines:
            self.write(line)

    def tell(self) -> int:
        """Return the byte offset at which the next write will land."""
        return self._task.tell_log(self.name)

    def flush(self) -> None:
        """Do nothing. The data reaches the file once the steps that wrote it can no longer be rolled back."""

    def close(self) -> None:
        """Close the file. Buffered data is still written when its steps are committed."""
        if not self.closed:
            self.closed = True
            self._task.close_log(self.name)

    def __enter__(self) -> LogFile:
        return self

    def __exit__(self, *error: object) -> None:
        self.close()


class Logs:
    """The files that one task writes through ``comm.open``.

    Parameters
    ----------
    sizes
        The size of each file at the last boundary, by path.
    reporter
        Gets the files that have lost bytes.

    Attributes
    ----------
    is_successor
        Whether this process took the task over from another one, which may still hold the locks on the files.
    """

    def __init__(self, sizes: Mapping[str, int], reporter: GapReporter) -> None:
        self.sizes, self._reporter = dict(sizes), reporter
        self.is_successor = False
        self._new: dict[str, list[bytes]] = {}
        self._waiting: list[Piece] = []
        self._open: dict[str, int | None] = dict.fromkeys(sizes)  # the file descriptor that holds the lock
        self._closed: set[str] = set()

    def open(self, path: str, *, append: bool) -> None:
        """Open and lock a file. Without `append`, its old content is discarded at the next commit.

        Raises
        ------
        UsageError
            Another task has the file open.
        """
        self._closed.discard(path)
        if path not in self._open:
            self._open[path] = descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
            self._lock(path, descriptor)
        if not append:
            self.sizes[path], self._new[path] = 0, []
        elif path not in self.sizes:
            self.sizes[path] = os.stat(path).st_size

    def _lock(self, path: str, descriptor: int) -> None:
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            if not self.is_successor:
                raise UsageError(
                    f"comm.open: another task has {path} open: give each task a file of its own, such as "
                    "f'log{comm.rank}.txt'"
                ) from None
        except OSError:  # this file system has no locks
            pass

    def write(self, path: str, data: bytes) -> None:
        """Buffer data for a file."""
        self._new.setdefault(path, []).append(data)

    def tell(self, path: str) -> int:
        """Return the size that a file will have once the buffered data is written."""
        return self.sizes[path] + sum(map(len, self._new.get(path, ())))

    def close(self, path: str) -> None:
        """Close a file at the next boundary."""
        self._closed.add(path)

    def take_new(self) -> list[Piece]:
        """Return what the program has written since the last call."""
        pieces = [Piece(path, self.sizes[path], b"".join(data)) for path, data in self._new.items()]
        self.sizes.update((piece.path, piece.end) for piece in pieces)
        self._waiting += pieces
        self._new.clear()
        self._release(self._closed)
        self._closed.clear()
        return pieces

    def commit(self, piece: Piece) -> None:
        """Write a piece to its file, because the steps that produced it can no longer be rolled back."""
        self._write_piece(piece)
        if piece in self._waiting:
            self._waiting.remove(piece)
        if piece.path not in self._open and self.sizes.get(piece.path) == piece.end:
            del self.sizes[piece.path]

    def give_up(self) -> None:
        """Write all buffered data without waiting for a commit, because an error or an interrupt is ending the job."""
        self.take_new()
        for piece in self._waiting:
            with suppress(UsageError):
                self._write_piece(piece)

    def _write_piece(self, piece: Piece) -> None:
        # Refuse before the write, which could make the file look whole to the next resume.
        if (lost := piece.start - max(size_of(piece.path), 0)) > 0 and size_of(piece.path) >= -1:
            why = f"{lost} bytes shorter than what the job had written so far"
            self._reporter.report(Gap(shown(piece.path), why, "Put the file back as it was, where all hosts see it"))
        piece.write()

    def drop(self) -> None:
        """Close all files, because the function restarts or the job ends. Uncommitted data is not written."""
        self._release(list(self._open))

    def _release(self, paths: Iterable[str]) -> None:
        for path in paths:
            descriptor = self._open.pop(path)
            if descriptor is not None:
                os.close(descriptor)
