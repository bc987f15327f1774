"""Give each launch the whole standard input, although an earlier one has read it. A terminal is passed on as it is."""

from __future__ import annotations

import os
import stat
import tempfile
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache

MOST_BYTES = 1 << 30
"""Of a longer stream nothing is kept, and a relaunch continues it."""
_PIECE = 1 << 16


class _Stream:
    """A pipe or a socket, and what has been read from it so far."""

    def __init__(self) -> None:
        self._kept = tempfile.TemporaryFile(buffering=0)  # noqa: SIM115  # it lives as long as the process
        self._reading = threading.Lock()
        self.size = 0

    def feed(self, pipe: int) -> None:
        """Write all of it into a pipe, until its reader ends."""
        with suppress(OSError), open(pipe, "wb") as file:
            at = 0
            while piece := self._piece(at):
                file.write(piece)
                file.flush()
                at += len(piece)

    def _piece(self, at: int) -> bytes:
        if at >= self.size:
            with self._reading:
                if at >= self.size:
                    piece = os.read(0, _PIECE)
                    if self.size <= MOST_BYTES:
                        self._kept.write(piece)
                    self.size += len(piece)
                    return piece
        return os.pread(self._kept.fileno(), _PIECE, at)


@cache
def _source() -> _Stream | int | None:
    """Return the stream, or the offset at which a file begins. None: it is something else."""
    with suppress(OSError):
        mode = os.fstat(0).st_mode
        if stat.S_ISREG(mode):
            return os.lseek(0, 0, os.SEEK_CUR)
        if stat.S_ISFIFO(mode) or stat.S_ISSOCK(mode):
            return _Stream()
    return None


@contextmanager
def standard_input() -> Iterator[int | None]:
    """Return the descriptor from which a launcher reads. None: that of this process."""
    source, descriptor = _source(), None
    if isinstance(source, int):
        with suppress(OSError):  # it may have been opened with other rights
            descriptor = os.open("/proc/self/fd/0", os.O_RDONLY)
            os.lseek(descriptor, source, os.SEEK_SET)
    elif source is not None and source.size <= MOST_BYTES:
        descriptor, end = os.pipe()
        threading.Thread(target=source.feed, args=(end,), name="taskgraph-input", daemon=True).start()
    try:
        yield descriptor
    finally:
        if descriptor is not None:
            os.close(descriptor)
