"""Save and restore the read position of open files.

A loop may read a little more of an input file in each step. After a restart, the setup code opens the file again, and
the restore seeks to the saved position. The file's data is not saved. This module also has the kinds for in-memory
files, and for the readers and writers of `csv`.
"""

from __future__ import annotations

import codecs
import csv
import gc
import io
import os
import sqlite3
import sys
import threading
from contextvars import ContextVar
from functools import lru_cache
from typing import Any

from taskgraph._native.state.objects import PerType
from taskgraph.errors import UsageError
from taskgraph.state.objects.locks import may_run_program
from taskgraph.state.registry.kind import Kind, Parts
from taskgraph.state.registry.words import words

Place = tuple[int, ...]
"""The position in a file, and the size of the file. Empty if the file is closed."""

THREADS_REST = ContextVar("threads rest", default=False)
"""Whether the program waits for its threads before each boundary, as the processors of a graph have to."""

_AHEAD = 1 << 14
"""A number of characters that exceeds the read-ahead buffer of a text file, which holds at most 8 KiB."""

_POSITION = (1 << 64) - 1
"""A mask for the byte offset in the result of a text file's `tell`. The higher bits hold the decoder's state."""


STANDARD_STREAMS = {
    f"{module}.{name}": getattr(sys, name)
    for module, name in (("sys", name) for one in ("stdin", "stdout", "stderr") for name in (one, f"__{one}__"))
    if getattr(sys, name) is not None
}
"""The standard streams of this process, by path, such as ``sys.stdout``."""


STANDARD_IDS = frozenset(map(id, STANDARD_STREAMS.values()))

is_file = PerType(lambda cls: issubclass(cls, io.IOBase))
"""Returns whether the instances of a class are file objects, including in-memory files."""


def is_standard_stream(value: object) -> bool:
    """Return whether an object is one of `STANDARD_STREAMS`."""
    return id(value) in STANDARD_IDS


def is_closed_file(value: object) -> bool:
    """Return whether an object is a file that was closed. The program may still read its name."""
    return isinstance(value, io.TextIOWrapper | io.BufferedIOBase | io.FileIO) and value.closed


def is_for_reading(value: Any) -> bool:
    """Return whether an object is a regular file that was opened read-only by name, and whose position can be saved."""
    if type(value) is io.TextIOWrapper:
        return _is_stateless(value.encoding) and is_for_reading(value.buffer)
    name = getattr(value, "name", None) if type(value) is io.BufferedReader else None
    return isinstance(name, str) and os.path.isfile(name)


@lru_cache(100)
def _is_stateless(encoding: str) -> bool:
    """Return whether decoding can start at any character. If not, as with ISO 2022, `tell` may crash."""
    decoder = codecs.getincrementaldecoder(encoding)()
    decoder.decode("a".encode(encoding))
    return decoder.getstate() == (b"", 0)


def path_of(database: sqlite3.Connection) -> str:
    """Return the path of a database's file, or an empty string if it has no file."""
    return str(next(database.execute("PRAGMA database_list"))[2])


def place_in(file: Any) -> Place:
    """Return the read position and the size of a file, or an empty tuple if the file is closed.

    Raises
    ------
    UsageError
        The position is unknown, or another thread may change it now.
    """
    if file.closed:
        return ()
    if not THREADS_REST.get() and any(map(may_run_program, threading.enumerate())):
        raise UsageError(f"another thread may be reading {file.name}: open the file within each {words().step}")
    return _tell(file), os.fstat(file.fileno()).st_size


def seek(file: Any, place: Place) -> None:
    """Move `file` to a position that `place_in` has returned, or close it if the saved file was closed.

    Raises
    ------
    UsageError
        The size of the file has changed since the position was saved.
    """
    if not place:
        file.close()
        return
    position, size = place
    if os.fstat(file.fileno()).st_size != size:
        reader = words().the_loop
        raise UsageError(f"{file.name} has changed since {reader} read it, so {reader} cannot continue reading it")
    file.seek(position)


CSV_READER = type(csv.reader(()))
DIALECT = "delimiter", "doublequote", "escapechar", "quotechar", "quoting", "skipinitialspace", "strict"


def reduce_reader(reader: Any) -> tuple[Any, ...] | None:
    """Return a ``__reduce__`` result for a `csv.reader` that the loop has created, or None for other objects."""
    if type(reader) is not CSV_READER:
        return None
    ((_, source),) = READER.parts(reader)
    return _reads_rows, (source, {name: getattr(reader.dialect, name) for name in DIALECT})


def _reads_rows(source: Any, dialect: dict[str, Any]) -> Any:
    return csv.reader(source, **dialect)


def reduce_file(file: Any) -> tuple[Any, ...] | None:
    """Return a ``__reduce__`` result for a read-only or closed file that the loop has opened, or else None."""
    if not is_for_reading(file):
        return (_closed, (file.name, isinstance(file, io.TextIOWrapper))) if is_closed_file(file) else None
    place, form = place_in(file), {}
    if isinstance(file, io.TextIOWrapper):
        form = {"encoding": file.encoding, "errors": file.errors}
        # A file object does not expose its `newline` argument, so test whether it leaves "\r" in the text.
        if place:
            file.seek(0)
            form["newline"] = "" if "\r" in file.read(_AHEAD) else None
            file.seek(place[0])
    return _opened, (os.path.abspath(file.name), "r" if form else "rb", form, place)


def _closed(name: object, is_text: bool) -> Any:
    """Return a closed file object with the given name, without touching the file of that name."""
    file = io.FileIO(os.devnull, "w")
    file.name = name
    writer: Any = io.TextIOWrapper(io.BufferedWriter(file)) if is_text else io.BufferedWriter(file)
    writer.close()
    return writer


def _opened(path: str, mode: str, form: dict[str, Any], place: Place) -> Any:
    file = open(path, mode, **form)  # noqa: SIM115
    seek(file, place)
    return file


def _tell(file: Any) -> int:
    """Return the position in a file, even after `next` has been called on it, which disables a text file's `tell`.

    In that case, this function reads past the read-ahead buffer, to a point where `tell` works again. It then subtracts
    the number of bytes that it has read, and seeks back.
    """
    try:
        return int(file.tell())
    except OSError:
        file.flush()  # allows `tell` for what is read from now on
    text = file.read(_AHEAD) + file.readline()
    end = file.tell()
    if end > _POSITION:
        end = (end & _POSITION) - 1  # the decoder has seen "\r", and waits for "\n"
    start, before = end - _size(text, file), end
    while "\r" not in text and start != before:  # each "\r\n" may have become "\n"
        pairs = os.pread(file.fileno(), end - start, start).count(b"\r\n")
        start, before = end - _size(text, file) - pairs, start
    file.seek(start)
    if file.read(len(text)) != text:
        raise UsageError(f"the position in {file.name} is unknown after next(), due to its encoding: use readline()")
    file.seek(start)
    return int(start)


def _size(text: str, file: Any) -> int:
    """Return the number of bytes of `text` in the encoding of `file`, without any byte order mark."""
    return len(f".{text}".encode(file.encoding, file.errors)) - len(".".encode(file.encoding))


class _FileToRead(Kind):
    """A file that is only read. Its state is the position."""

    def content(self, value: Any) -> Any:
        return place_in(value)

    def fill(self, value: Any, content: Any) -> None:
        seek(value, content)


class _MemoryFile(Kind):
    """A `StringIO` or a `BytesIO`. It is restored in place, since `sys.stdout` may refer to it too."""

    levels = 1
    has_attributes = False

    def content(self, value: Any) -> Any:
        return None if value.closed else (value.getvalue(), value.tell())

    def fill(self, value: Any, content: Any) -> None:
        value.seek(0)
        (io.StringIO if isinstance(value, io.StringIO) else io.BytesIO).write(value, content[0])
        if value.tell() < len(value.getvalue()):
            value.truncate()
        value.seek(content[1])


class _Reader(Kind):
    """A `csv.reader`. Between two rows its only state is `line_num`, which is not restored."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".file", one) for one in gc.get_referents(value) if hasattr(type(one), "__next__")]


class _Writer(Kind):
    """A `csv.writer`. It has no state of its own."""

    is_fixed = True

    def parts(self, value: Any) -> Parts:
        return [(".write", one) for one in gc.get_referents(value) if callable(one)]


FILE_TO_READ, MEMORY_FILE, READER, WRITER = _FileToRead(), _MemoryFile(), _Reader(), _Writer()
