"""See the writes of Python's file objects, by way of patches to `io.FileIO`, and find the objects that stay open."""

from __future__ import annotations

import gc
import io
import os
from collections.abc import Callable, Collection
from contextlib import suppress
from typing import Any, Protocol

from taskgraph.data_classes import dataclass
from taskgraph.ids import TaskId
from taskgraph.state.registry import patches
from taskgraph.state.registry.patches import When

_STATE = "_taskgraph_stream"
_BUFFERED = io.BufferedWriter, io.BufferedRandom


@dataclass(slots=True)
class OutputStream:
    """A file that the program has opened for writing.

    Attributes
    ----------
    task
        The task that has opened it. None: the driver has, or a restore.
    end
        The offset up to which its writes are known. NumPy writes past Python, so a later offset shows further ones.
    is_whole
        Whether it writes the whole file. That ends if it stays open beyond its turn.
    stays_open
        Whether it has done so.
    is_bare
        Whether it is only a descriptor, for which a search has found no object.
    is_quiet, is_bypassed
        Whether the ledger is not told that it is open, and whether any bytes have gone past Python.
    """

    path: str
    task: TaskId | None
    appends: bool
    end: int
    is_whole: bool = False
    stays_open: bool = False
    is_bare: bool = False
    is_quiet: bool = False
    is_bypassed: bool = False
    has_sought: bool = False
    has_read: bool = False
    has_grown: bool = False
    has_overwritten: bool = False


class StreamListener(Protocol):
    """What gets the events of the streams."""

    def stream_of(self, path: str) -> OutputStream | None:
        """Return the stream for a file object that is seen for the first time, or None if it is no output."""

    def write(self, stream: OutputStream, raw: io.FileIO, write: Callable[[Any], int], data: Any) -> int:
        """Call `write`, and return its result."""

    def has_moved(self, stream: OutputStream, raw: io.FileIO) -> None:
        """Note that a file has been given another offset."""

    def closes(self, stream: OutputStream, raw: io.FileIO) -> None:
        """Note that a file is about to be closed."""


def stream_of(raw: io.FileIO, listener: StreamListener) -> OutputStream | None:
    """Return what is known of a file object."""
    known = vars(raw).get(_STATE)
    if known is None or known[0] is not listener:
        stream = None
        with suppress(OSError, ValueError):
            stream = listener.stream_of(os.readlink(f"/proc/self/fd/{raw.fileno()}")) if raw.mode != "rb" else None
        known = vars(raw)[_STATE] = listener, stream
    return known[1]


def forget(raw: io.FileIO) -> None:
    """Forget what is known of a file object, which now stands for another file."""
    vars(raw).pop(_STATE, None)


def listen(current: Callable[[], StreamListener | None]) -> None:
    """Report to the result of `current`, until the patches are undone."""

    def reporting(original: Callable[..., Any]) -> Callable[..., Any]:
        name = original.__name__

        def report(raw: io.FileIO, /, *arguments: Any) -> Any:
            if (listener := current()) is None or raw.closed or (stream := stream_of(raw, listener)) is None:
                return original(raw, *arguments)
            if name == "write":
                return listener.write(stream, raw, original.__get__(raw), *arguments)
            if name == "close":
                listener.closes(stream, raw)
            stream.has_read |= name == "readall"
            if name != "seek" or arguments[1:] not in ((), (os.SEEK_SET,)) or arguments[0] == raw.tell():
                return original(raw, *arguments)
            position = original(raw, *arguments)
            listener.has_moved(stream, raw)
            return position

        return report

    def opening(original: Callable[[io.FileIO], bool]) -> Callable[[io.FileIO], bool]:
        # `open` asks this right after it has moved to the end. Others may have appended since we looked at the size.
        def writable(raw: io.FileIO, /) -> bool:
            listener = None if _STATE in vars(raw) else current()
            stream = stream_of(raw, listener) if listener else None
            if stream and stream.appends and not stream.stays_open:
                stream.end = raw.tell()
            return original(raw)

        return writable

    patches.wrap(When.OUTPUTS, "io.FileIO.writable", opening)
    for method in "write", "close", "seek", "readall":
        patches.wrap(When.OUTPUTS, f"io.FileIO.{method}", reporting)


def raw_of(file: Any) -> io.FileIO | None:
    """Return the `io.FileIO` beneath an open file object of Python itself, or None."""
    with suppress(ValueError):  # it was detached from its buffer
        binary = file.buffer if type(file) is io.TextIOWrapper else file
        raw = binary.raw if type(binary) in _BUFFERED else binary
        return raw if isinstance(raw, io.FileIO) and not raw.closed else None
    return None


def file_objects(paths: Collection[str]) -> list[tuple[Any, io.FileIO]]:
    """Return the file objects that write to some real paths, outer ones first, with their raw files. This is slow."""
    kinds: dict[type, int] = {io.TextIOWrapper: 0, **dict.fromkeys(_BUFFERED, 1), io.FileIO: 2}
    found = sorted((one for one in gc.get_objects() if type(one) in kinds), key=lambda one: kinds[type(one)])
    raws = ((one, raw) for one in found if (raw := raw_of(one)) is not None and raw.writable() and raw.fileno() > 2)
    return [(one, raw) for one, raw in raws if os.path.realpath(f"/proc/self/fd/{raw.fileno()}") in paths]
