"""Open a file of the program without releasing its locks, and ask for those of others.

To close any descriptor of a file releases all the locks that the process has on it by ``lockf`` or ``fcntl``:
https://man7.org/linux/man-pages/man2/fcntl_locking.2.html. So ours stays open for as long as the file is locked.
"""

from __future__ import annotations

import fcntl
import os
import struct
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import BinaryIO

_F_OFD_GETLK = 36
_FLOCK = struct.Struct("hhqqi4x")
_OUR_SIGNAL = 61  # the sign of a descriptor that is not the program's, as in _native/journal/log.c

_kept_open: dict[tuple[int, int, int], int] = {}


@contextmanager
def opened(path: str | os.PathLike[str], *, writes: bool = False) -> Iterator[BinaryIO]:
    """Yield a file that exists, at its first byte."""
    status, access = os.stat(path), os.O_RDWR if writes else os.O_RDONLY
    key = status.st_dev, status.st_ino, access
    fd = _kept_open.pop(key, -1)
    if not is_own(fd):
        fd = os.open(path, access)
    try:
        with open(fd, "r+b" if writes else "rb", closefd=False) as file:
            file.seek(0)
            yield file
    finally:
        if _has_record_lock(fd):
            fcntl.fcntl(fd, fcntl.F_SETSIG, _OUR_SIGNAL)
            _kept_open[key] = fd
        else:
            os.close(fd)


def close_unlocked() -> None:
    """Close the descriptors whose files are not locked any more."""
    for key, fd in list(_kept_open.items()):
        if not (is_own(fd) and _has_record_lock(fd)):
            del _kept_open[key]
            if is_own(fd):
                os.close(fd)


def is_own(fd: int) -> bool:
    """Return whether the journal keeps a descriptor open. The program may have closed it, and got its number."""
    try:
        return fd >= 0 and fcntl.fcntl(fd, fcntl.F_GETSIG) == _OUR_SIGNAL
    except OSError:
        return False


def is_locked(path: str | os.PathLike[str]) -> bool:
    """Return whether any process holds a lock on a file, as a reader of HDF5 or of a database does."""
    with suppress(OSError), opened(path) as file:
        if _has_record_lock(file.fileno()):
            return True
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            return True
        fcntl.flock(file, fcntl.LOCK_UN)
    return False


def _has_record_lock(fd: int) -> bool:
    """Return whether a file has a lock of ``lockf``. This kind of query sees those of this process too."""
    try:
        answer = fcntl.fcntl(fd, _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    except OSError:  # the file system has no locks
        return False
    return bool(_FLOCK.unpack(answer)[0] != fcntl.F_UNLCK)
