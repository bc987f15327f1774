"""Open the program's files without releasing its locks on them, and test whether a file is locked.

Closing any descriptor of a file releases all ``lockf`` and ``fcntl`` locks that the process holds on that file:
https://man7.org/linux/man-pages/man2/fcntl_locking.2.html. Merely reading a database for a snapshot could thus unlock
it. So a descriptor that we open stays open for as long as its file is locked, and is reused meanwhile.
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
# We tag the descriptors that we keep open by setting this signal number with F_SETSIG, as _native/journal/log.c does.
# The signal is never sent.
_OUR_SIGNAL = 61

# The descriptors that must stay open, by device, inode and access mode.
_kept_open: dict[tuple[int, int, int], int] = {}


@contextmanager
def opened(path: str | os.PathLike[str], *, writes: bool = False) -> Iterator[BinaryIO]:
    """Open an existing file at offset 0. Afterwards, close the descriptor only if the file is not locked."""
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
    """Close the descriptors that `opened` has kept open, if their files are no longer locked."""
    for key, fd in list(_kept_open.items()):
        if not (is_own(fd) and _has_record_lock(fd)):
            del _kept_open[key]
            if is_own(fd):
                os.close(fd)


def is_own(fd: int) -> bool:
    """Return whether `fd` carries the tag of a descriptor that the journal keeps open.

    The number alone proves nothing: the program may have closed our descriptor, and reused the number for its own file.
    """
    try:
        return fd >= 0 and fcntl.fcntl(fd, fcntl.F_GETSIG) == _OUR_SIGNAL
    except OSError:
        return False


def is_locked(path: str | os.PathLike[str]) -> bool:
    """Return whether any process holds a lock on a file, as readers of HDF5 files and of databases do."""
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
    """Return whether any process has a ``lockf`` or ``fcntl`` lock on the file.

    Unlike ``F_GETLK``, the query ``F_OFD_GETLK`` also reports the locks of this process.
    """
    try:
        answer = fcntl.fcntl(fd, _F_OFD_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
    except OSError:  # the file system has no locks
        return False
    return bool(_FLOCK.unpack(answer)[0] != fcntl.F_UNLCK)
