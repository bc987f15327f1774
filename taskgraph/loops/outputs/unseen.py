"""Find the files that may have changed behind the back of the journal, where its library is not preloaded."""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress

from taskgraph.loops.outputs.locks import opened

MOST_ENTRIES = 20_000
"""The search ends after so many, since the working directory may hold a data set."""
_TICK_NS = 10_000_000  # the kernel gives a file the time of its last tick
_AT_FDCWD, _STATX_BTIME, _BTIME_AT, _STATX_SIZE = -100, 0x800, 80, 256


def changed_since(root: str, time_ns: int, follows: Callable[[str], bool]) -> list[str]:
    """Return the files below a directory that were written after a time."""
    found, directories, seen = [], [root], 0
    time_ns -= _TICK_NS
    while directories and seen < MOST_ENTRIES:
        with suppress(OSError), os.scandir(directories.pop(0)) as entries:
            for entry in entries:
                if (seen := seen + 1) > MOST_ENTRIES:
                    break
                if not follows(entry.path):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                elif (
                    entry.is_file(follow_symlinks=False) and entry.stat().st_size and entry.stat().st_mtime_ns > time_ns
                ):
                    found.append(entry.path)
    return found


def seems_updated(path: str, times: tuple[int, int], has_children: bool) -> bool:
    """Return whether undone steps may have added to a file unseen, given the times of a boundary and of this launch.

    A file that they have made is simply made again. Others in the directory change files too, so without child
    processes only the formats count that compiled libraries update in place.
    """
    with suppress(OSError):
        if path.endswith(".py") or os.stat(path).st_mtime_ns > times[1] or _birth_ns(path) > times[0]:
            return False
        with opened(path) as file:
            return has_children or file.read(4).startswith((b"\x89HDF", b"CDF"))
    return False


def _birth_ns(path: str) -> int:
    """Return when a file was made, or 0 if that is not known: https://man7.org/linux/man-pages/man2/statx.2.html."""
    statx, answer = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX_SIZE)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, answer):
        return 0
    seconds, nanoseconds = struct.unpack_from("qI", answer, _BTIME_AT)
    return int(seconds * 10**9 + nanoseconds) if struct.unpack_from("I", answer)[0] & _STATX_BTIME else 0


def cut_short(streams: Iterable[tuple[str, int]]) -> list[str]:
    """Return the files that end before the offsets at which they were being written."""
    return [path for path, offset in streams if os.path.isfile(path) and os.path.getsize(path) < offset]
