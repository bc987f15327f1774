"""Tell when a file was made, which Python does not know on Linux."""

from __future__ import annotations

import ctypes
import os
from functools import lru_cache
from pathlib import Path

from taskgraph.core.system.origin import own_work


def made_at(path: bytes) -> int:
    """Return when a file was made, in nanoseconds. Other tasks may have changed it since.

    If the file system does not know it, return when the file was last changed.
    """
    made = _birth_of(path)
    return _LSTAT(path).st_ctime_ns if made is None else made


def made_here_at(path: bytes) -> int | None:
    """Return when a file was made by the clock of this host. None: its file system has another clock, or does not know.

    Raises
    ------
    OSError
        There is no such file.
    """
    return _birth_of(path) if _has_own_clock(_LSTAT(path).st_dev) else None


def _birth_of(path: bytes) -> int | None:
    found = (ctypes.c_int64 * 32)()  # a `struct statx`
    if _STATX is None or _STATX(_RELATIVE, path, _NO_FOLLOW, _BIRTH, found) or not found[0] & _BIRTH:
        return None
    return found[10] * 10**9 + (found[11] & 0xFFFFFFFF)


@lru_cache(1000)
def _has_own_clock(device: int) -> bool:
    """Return whether a file system, given by `st_dev`, belongs to this host alone. A server has a clock of its own."""
    number = f"{os.major(device)}:{os.minor(device)}"
    with own_work():
        mounts = [line.split() for line in Path("/proc/self/mountinfo").read_text(encoding="utf-8").splitlines()]
    return any(fields[2] == number and fields[fields.index("-") + 1] in _LOCAL for fields in mounts)


_LOCAL = frozenset({"ext2", "ext3", "ext4", "xfs", "btrfs", "f2fs", "zfs", "tmpfs", "overlay"})

_LSTAT = os.lstat  # other files replace it during a job
_STATX = getattr(ctypes.CDLL(None), "statx", None)
_RELATIVE, _NO_FOLLOW, _BIRTH = -100, 0x100, 0x800
"""AT_FDCWD, AT_SYMLINK_NOFOLLOW and STATX_BTIME."""
