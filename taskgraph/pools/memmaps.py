"""Pass a writable `np.memmap` to a call.

On the host of ``main``, the call maps the same file. On any other it gets a read-only copy, because two hosts that
write to one page over NFS overwrite each other's changes.
"""

from __future__ import annotations

import mmap
import os
import socket
from collections.abc import Sequence
from contextlib import suppress
from functools import cache
from typing import Any
from weakref import WeakKeyDictionary, WeakValueDictionary

import numpy as np

from taskgraph.core.system.host_directory import machine
from taskgraph.core.system.memory_maps import map_at
from taskgraph.data_classes import NamedTuple

_NOTE = (
    "An np.memmap was passed as a read-only copy, since only calls on the host of main can share its file. To write "
    "to that array, open its file within the function."
)


class PlaceInFile(NamedTuple):
    """Where the first element of an array is stored."""

    host: str
    path: str
    inode: int
    offset: int


_copies = WeakValueDictionary[int, Any]()
_places = WeakKeyDictionary[mmap.mmap, PlaceInFile | None]()
"""The file of each mapping. The offset is the one that address 0 would have."""


def stands_for_file(value: Any) -> bool:
    """Return whether a write to a value is meant to reach a file. ``main`` may pass its own copy on to a call."""
    if type(value) is np.memmap:
        return value.mode in ("r+", "w+")
    return type(value) is np.ndarray and (id(value) in _copies or id(value.base) in _copies)


def place_of(array: Any) -> PlaceInFile | None:
    """Return where an array is stored, or None if it is read-only or its file has no name."""
    if (mapping := getattr(array, "_mmap", None)) is None or not array.flags.writeable:
        return None
    if mapping not in _places:
        _places[mapping] = _file_at(array.ctypes.data)
    place = _places[mapping]
    return place and place._replace(offset=place.offset + array.ctypes.data)


def _file_at(address: int) -> PlaceInFile | None:
    # The array's own file name may belong to another file by now.
    with suppress(OSError):
        if (found := map_at(address)) is not None:
            return PlaceInFile(_this_host(), found.file, os.stat(found.file).st_ino, found.offset - found.start)
    return None


@cache
def _this_host() -> str:
    return f"{socket.gethostname()} {machine()}"


def reopen(place: PlaceInFile, dtype: Any, shape: tuple[int, ...], strides: tuple[int, ...]) -> Any:
    """Return the array at a place, or None if this process cannot share it."""
    with suppress(OSError):
        if place.host == _this_host() and os.stat(place.path).st_ino == place.inode:
            whole = np.memmap(place.path, mode="r+")
            array = np.ndarray.__new__(np.memmap, shape, dtype, whole, place.offset, strides)
            vars(array).update(vars(whole), offset=place.offset)
            return array
    return None


def lock_copy(array: Any) -> Any:
    """Make the copy of a mapped file read-only, and return it."""
    array.flags.writeable = False
    _copies[id(array)] = array
    return array


def explain_write(error: BaseException, mapped: Sequence[tuple[Any, int]]) -> None:
    """Add a note to a failed write, if one of a call's `CallContents.mapped` arrays is such a copy."""
    is_write = isinstance(error, ValueError) and "read-only" in str(error)
    if is_write and any(id(array) in _copies for array, _ in mapped) and _NOTE not in getattr(error, "__notes__", ()):
        error.add_note(_NOTE)
