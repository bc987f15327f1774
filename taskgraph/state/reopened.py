"""Save and restore a file that a step of `taskgraph.steps` has opened for writing, and that stays open across steps.

Variables are restored before output files are rolled back, and no file may be written or created in between. So a
restored stream is at first attached to ``/dev/null``. After the rollback, `taskgraph.loops.outputs.reopening` connects
it to its file.
"""

from __future__ import annotations

import csv
import fcntl
import gc
import io
import os
import stat
import weakref
from contextlib import suppress
from typing import Any, NamedTuple, cast

from taskgraph.state.files import DIALECT, WRITER, is_standard_stream
from taskgraph.state.kind import Kind, Reduced


class WritePlace(NamedTuple):
    """The saved position of an output stream: the file's real path and size, the offset, and whether it appends."""

    path: str
    size: int
    offset: int
    appends: bool


waiting: weakref.WeakKeyDictionary[Any, WritePlace] = weakref.WeakKeyDictionary()
"""The restored raw streams that are not connected to their files yet, each with its saved position."""

_BUFFERS = io.BufferedWriter, io.BufferedRandom
_CSV_WRITER = type(csv.writer(io.StringIO()))


def _raw(stream: Any) -> Any:
    binary = stream.buffer if type(stream) is io.TextIOWrapper else stream
    return binary.raw if type(binary) in _BUFFERS else binary


def can_be_reopened(value: object) -> bool:
    """Return whether `value` is a write-only or appending stream on a regular file that has not been deleted."""
    try:
        raw = _raw(value)
        if type(raw) is not io.FileIO or raw.closed or is_standard_stream(value):
            return False
        if raw.readable() and not raw.mode.startswith("a"):
            return False
        status = os.fstat(raw.fileno())
    except (OSError, ValueError):  # the stream was detached from its buffer
        return False
    return raw in waiting or (stat.S_ISREG(status.st_mode) and status.st_nlink > 0 and raw.fileno() > 2)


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
    if type(value) is io.FileIO:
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
