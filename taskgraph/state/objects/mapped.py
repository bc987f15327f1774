"""Find out whether an array is backed by a memory-mapped file, and by which one, without reading its data."""

from __future__ import annotations

import mmap
from contextlib import suppress
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.system.memory_maps import map_at
from taskgraph.core.system.origin import own_work
from taskgraph.state.objects.views import address_of, base_of
from taskgraph.state.registry.adapter import libraries

_LARGE = 16 << 20
"""Looking up an address in ``/proc/self/maps`` takes about as long as reading this many bytes."""


def mapped_file(array: NDArray[Any]) -> tuple[str, int] | None:
    """Return the name of the file that an array maps and the array's offset in it, or None for ordinary memory."""
    base = base_of(array)
    whole = array if base is None else base
    if whole.flags.owndata:
        return None
    if isinstance(whole, np.memmap) and whole.filename is not None:
        return str(whole.filename), whole.offset + address_of(array) - address_of(whole)
    owner: object = whole.base
    is_mapped = isinstance(owner.obj if isinstance(owner, memoryview) else owner, mmap.mmap)
    # A library may have mapped a tensor's memory without Python's `mmap`, so large arrays are looked up too.
    return _file_at(address_of(array)) if is_mapped or array.nbytes > _LARGE else None


def is_on_disk(value: object) -> bool:
    """Return whether `value` is a writable array that is backed by a file, or a library's group of such arrays."""
    if isinstance(value, np.ndarray):
        return value.flags.writeable and mapped_file(value) is not None
    with suppress(Exception):  # a library may raise anything, for example if its file has been closed
        return any(tells(value) for tells in libraries.on_disk)
    return False


def _file_at(address: int) -> tuple[str, int] | None:
    with own_work():
        found = map_at(address)
    if found is None:
        return None
    is_file = (
        found.file.startswith("/") and not found.file.startswith("/dev/") and not found.file.endswith(" (deleted)")
    )
    return (found.file, found.offset + address - found.start) if is_file else None
