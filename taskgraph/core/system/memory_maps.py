"""Read what a process has mapped into its memory.

psutil's ``memory_maps`` reads ``smaps``, for which the kernel visits every page. That takes four times as long in a
small process, and longer the more memory it has. Jobs ask at their start and for snapshots.
"""

from __future__ import annotations

import os
from collections.abc import Iterator

from taskgraph.data_classes import NamedTuple


class MemoryMap(NamedTuple):
    """A range of addresses.

    Attributes
    ----------
    access
        The permissions, such as ``r-xp``.
    offset
        The position in the file that `start` shows.
    file
        The real path, with `` (deleted)`` if it is gone; a label such as ``[heap]``; or empty for anonymous memory.
    """

    start: int
    end: int
    access: str
    offset: int
    file: str


def memory_maps(containing: str = "", *, pid: int | None = None) -> list[MemoryMap]:
    """Return the ranges of a process, by default this one, in ascending order. Raises `OSError` if it has ended.

    Parameters
    ----------
    containing
        A text that the name of the file must contain. A process may have thousands of ranges, so this saves time.
    """
    wanted = os.fsencode(containing)
    return [one for line in _lines(pid) if wanted in line and containing in (one := _parsed(line)).file]


def map_at(address: int) -> MemoryMap | None:
    """Return the range of this process that contains an address."""
    for line in _lines(None):
        start, _, end = line.partition(b" ")[0].partition(b"-")
        if address < int(end, 16):
            return _parsed(line) if int(start, 16) <= address else None
    return None


def _lines(pid: int | None) -> Iterator[bytes]:
    with open(f"/proc/{'self' if pid is None else pid}/maps", "rb") as lines:
        yield from lines


def _parsed(line: bytes) -> MemoryMap:
    addresses, access, offset, _device, _inode, *file = os.fsdecode(line).rstrip("\n").split(maxsplit=5)
    start, _, end = addresses.partition("-")
    return MemoryMap(int(start, 16), int(end, 16), access, int(offset, 16), file[0] if file else "")
