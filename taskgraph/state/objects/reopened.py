"""Save and restore a file that the program has opened for writing, and that stays open across steps or epochs.

Variables are restored before output files are rolled back, and no file may be written or created in between. So a
restored stream is at first attached to ``/dev/null``. After the rollback, `connect_restored` connects it to its file.
"""

from __future__ import annotations

import csv
import fcntl
import gc
import io
import os
import stat
import weakref
from collections.abc import Callable
from contextlib import suppress
from typing import Any, cast

from taskgraph.data_classes import NamedTuple
from taskgraph.state.objects.files import DIALECT, WRITER, is_standard_stream
from taskgraph.state.registry.kind import Kind, Reduced


class WritePlace(NamedTuple):
    """The saved position of an output stream: the file's real path and size, the offset, and whether it appends."""

    path: str
    size: int
    offset: int
    appends: bool


waiting: weakref.WeakKeyDictionary[Any, WritePlace] = weakref.WeakKeyDictionary()
"""The restored raw streams that are not connected to their files yet, each with its saved position."""

STAND_IN = "kept"
"""The name of the memory file that the repeated setup code of `taskgraph.run` writes in place of an output."""

_OPEN_DESCRIPTOR = os.open  # `taskgraph.run` replaces it while it repeats the setup code
_BUFFERS = io.BufferedWriter, io.BufferedRandom
_CSV_WRITER = type(csv.writer(io.StringIO()))


def _raw(stream: Any) -> Any:
    binary = stream.buffer if type(stream) is io.TextIOWrapper else stream
    return binary.raw if type(binary) in _BUFFERS else binary


def can_be_reopened(value: object) -> bool:
    """Return whether `value` is a write-only or appending stream on a regular file that has not been deleted."""
    try:
        raw = _raw(value)
        if not isinstance(raw, io.FileIO) or raw.closed or is_standard_stream(value):
            return False
        if raw.readable() and not raw.mode.startswith("a"):
            return False
        status = os.fstat(raw.fileno())
    except (OSError, ValueError):  # the stream was detached from its buffer
        return False
    if raw in waiting or not stat.S_ISREG(status.st_mode) or raw.fileno() <= 2:
        return raw in waiting
    return status.st_nlink > 0 or os.readlink(f"/proc/self/fd/{raw.fileno()}").startswith(f"/memfd:{STAND_IN}")


def _place_of(stream: Any) -> WritePlace:
    """Flush `stream`, and return its position."""
    stream.flush()
    if (raw := _raw(stream)) in waiting:
        return waiting[raw]
    fd = raw.fileno()
    appends = bool(fcntl.fcntl(fd, fcntl.F_GETFL) & os.O_APPEND)
    offset = raw.tell()
    if raw.readable():
        with suppress(OSError):  # `tell` fails on a text stream that is being iterated over
            offset = min(offset, stream.tell())  # the raw stream may have read ahead
    return WritePlace(os.readlink(f"/proc/self/fd/{fd}"), os.fstat(fd).st_size, offset, appends)


def reduce_output(value: Any) -> Reduced | None:
    """Reduce a stream that can be reopened, or a `csv` writer, for pickling. Return None for any other object."""
    if type(value) is _CSV_WRITER:
        (file,) = (cast("Any", one).__self__ for _, one in WRITER.parts(value) if not isinstance(one, type))
        dialect = {name: getattr(value.dialect, name) for name in (*DIALECT, "lineterminator")}
        return _writes_rows, (file, dialect)
    if not can_be_reopened(value):
        return None
    place = _place_of(value)
    if isinstance(value, io.FileIO):
        return _unconnected, (value.name, value.mode, tuple(place))
    if type(value) in _BUFFERS:
        return type(value), (value.raw,)
    newline = next((one for one in gc.get_referents(value) if type(one) is str and one in ("\r", "\r\n")), None)
    form = value.encoding, value.errors, newline, value.line_buffering, value.write_through
    return _text, (value.buffer, form, vars(value), place.offset)


def _unconnected(name: object, mode: str, place: tuple[Any, ...]) -> io.FileIO:
    raw = io.FileIO(os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC), mode)
    raw.name = name
    waiting[raw] = WritePlace(*place)
    return raw


def _text(buffer: Any, form: tuple[Any, ...], attributes: dict[str, object], offset: int) -> io.TextIOWrapper:
    text = io.TextIOWrapper(buffer, *form)
    vars(text).update(attributes)
    if offset:
        # An encoding such as UTF-16 starts with a byte order mark, which the file already has. Emit the mark now, while
        # the stream still writes to /dev/null.
        text.write("")
        text.flush()
    return text


def _writes_rows(file: Any, dialect: dict[str, Any]) -> Any:
    return csv.writer(file, **dialect)


class _FileToWrite(Kind):
    """The kind of a stream that can be reopened, and that is already open when a later loop begins."""

    def content(self, value: Any) -> Any:
        return tuple(_place_of(value)) if can_be_reopened(value) else ()

    def fill(self, value: Any, content: Any) -> None:
        if not content:
            value.close()
        elif not value.closed:
            value.flush()
            waiting[_raw(value)] = WritePlace(*content)


FILE_TO_WRITE = _FileToWrite()


def connect_restored(moved: Callable[[str], str]) -> dict[str, bool]:
    """Reopen the file of each waiting stream at the saved offset, or at its end if the file's size has changed.

    Parameters
    ----------
    moved
        Maps a path in the snapshot to the file's current path.

    Returns
    -------
    dict
        For each path, whether the file has the size that it had at the boundary.
    """
    found = {}
    while waiting:
        raw, place = waiting.popitem()
        if raw.closed:
            continue
        path = moved(place.path)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        access = os.O_RDWR if raw.readable() else os.O_WRONLY
        fd = _OPEN_DESCRIPTOR(path, access | os.O_CREAT | os.O_APPEND * place.appends, 0o666)
        size = os.fstat(fd).st_size
        os.lseek(fd, place.offset if size == place.size else size, os.SEEK_SET)
        os.dup2(fd, raw.fileno(), inheritable=False)
        os.close(fd)
        found[path] = size == place.size
    return found
