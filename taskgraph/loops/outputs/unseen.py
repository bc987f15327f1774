"""Find the files that may have changed without a record in the journal, so that a resume can warn about them.

If the journal's C library is not preloaded, the writes of compiled code and child processes are not recorded and cannot
be undone. These functions guess the affected files from their timestamps and sizes.
"""

from __future__ import annotations

import ctypes
import os
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress

from taskgraph.core.system.file_clock import latest
from taskgraph.state.outputs.locks import opened

MOST_ENTRIES = 20_000
"""The search stops after this many directory entries, because the working directory may hold a large data set."""
_TICK_NS = 10_000_000  # an mtime is the time of the kernel's last tick, so it can be this much too early
_AT_FDCWD, _STATX_BTIME, _BTIME_AT, _STATX_SIZE = -100, 0x800, 80, 256


def changed_since(root: str, time_ns: int, follows: Callable[[str], bool]) -> list[str]:
    """Return the non-empty files below `root` that `follows` accepts and that were modified after `time_ns`."""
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
                elif entry.is_file(follow_symlinks=False) and entry.stat().st_size:
                    found += [entry.path] if latest(entry.stat().st_mtime_ns) > time_ns else []
    return found


def seems_updated(path: str, times: tuple[int, int], has_children: bool) -> bool:
    """Return whether the rolled-back steps have probably updated an existing file without a record.

    A file that those steps created does not count, because the repeated steps simply create it again. Unrelated
    programs also change files in the directory. So unless the job ran child processes, only HDF5 and netCDF files
    count, which compiled libraries update in place.

    Parameters
    ----------
    times
        The time of the boundary, and the time at which this launch began, in nanoseconds.
    has_children
        Whether the job has run child processes.
    """
    with suppress(OSError):
        if path.endswith(".py") or os.stat(path).st_mtime_ns > times[1] or _birth_ns(path) > times[0]:
            return False
        with opened(path) as file:
            return has_children or file.read(4).startswith((b"\x89HDF", b"CDF"))
    return False


def _birth_ns(path: str) -> int:
    """Return a file's creation time, or 0 if it is unknown: https://man7.org/linux/man-pages/man2/statx.2.html."""
    statx, answer = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX_SIZE)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, answer):
        return 0
    seconds, nanoseconds = struct.unpack_from("qI", answer, _BTIME_AT)
    return int(seconds * 10**9 + nanoseconds) if struct.unpack_from("I", answer)[0] & _STATX_BTIME else 0


def cut_short(streams: Iterable[tuple[str, int]]) -> list[str]:
    """Return the files that are shorter than their saved write offsets. `streams` has pairs of a path and an offset."""
    return [path for path, offset in streams if os.path.isfile(path) and os.path.getsize(path) < offset]
