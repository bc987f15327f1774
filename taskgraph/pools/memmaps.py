"""A writable `np.memmap` arrives as a copy. A write to that has to fail, since it would never reach the file."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Any
from weakref import WeakValueDictionary

import numpy as np

_NOTE = "An np.memmap was passed as a read-only copy. To write to that array, open its file within the function."

_copies = WeakValueDictionary[int, Any]()
_received = ContextVar[set[int]]("received")


def stands_for_file(value: Any) -> bool:
    """Return whether a write to a value is meant to reach a file. ``main`` may pass its own copy on to a call."""
    if type(value) is np.memmap:
        return value.mode in ("r+", "w+")
    return type(value) is np.ndarray and (id(value) in _copies or id(value.base) in _copies)


def lock_copy(array: Any) -> Any:
    """Make the copy of a mapped file read-only, and return it."""
    array.flags.writeable = False
    _copies[id(array)] = array
    _received.get(set()).add(id(array))
    return array


@contextmanager
def explaining_writes(received: set[int]) -> Iterator[None]:
    """Add a note to a failed write, if there is such a copy. `received` gets the ids of those that are loaded."""
    token = _received.set(received)
    try:
        yield
    except ValueError as error:
        if received and "read-only" in str(error) and _NOTE not in getattr(error, "__notes__", ()):
            error.add_note(_NOTE)
        raise
    finally:
        _received.reset(token)
