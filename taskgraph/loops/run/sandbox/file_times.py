"""Find out when a file was created, which `os.stat` does not report on Linux.

The sandbox uses this birth time to tell which files existed before a restart, and which were created by rolled-back
steps. It comes from ``statx``, because other timestamps move whenever any task changes the file.
"""

from __future__ import annotations

import ctypes
import os

from taskgraph.core.system.file_systems import is_local


def made_at(path: bytes) -> int:
    """Return when a file was created, in nanoseconds. Later changes, as by other tasks, do not affect the result.

    If the file system has no birth times, return the time of the file's last change (ctime) instead.
    """
    made = _birth_of(path)
    return _LSTAT(path).st_ctime_ns if made is None else made


def made_here_at(path: bytes) -> int | None:
    """Return when a file was created, by this host's clock, in nanoseconds.

    Return None if the file system is not local, and so may use another clock, or if it has no birth times.

    Raises
    ------
    OSError
        There is no such file.
    """
    return _birth_of(path) if is_local(_LSTAT(path).st_dev) else None


def _birth_of(path: bytes) -> int | None:
    """Return the birth time (`stx_btime`) of a file in nanoseconds, or None if it is not available."""
    found = (ctypes.c_int64 * 32)()  # a `struct statx`
    if _STATX is None or _STATX(_RELATIVE, path, _NO_FOLLOW, _BIRTH, found) or not found[0] & _BIRTH:
        return None
    return found[10] * 10**9 + (found[11] & 0xFFFFFFFF)


_LSTAT = os.lstat  # the original, since `os.lstat` is patched during a job
_STATX = getattr(ctypes.CDLL(None), "statx", None)
_RELATIVE, _NO_FOLLOW, _BIRTH = -100, 0x100, 0x800
"""AT_FDCWD, AT_SYMLINK_NOFOLLOW and STATX_BTIME."""
