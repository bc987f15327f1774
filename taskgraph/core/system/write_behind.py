"""Write a large file without filling the page cache.

Dirty pages count against the memory limit of a job, and the kernel may kill a process rather than wait until they are
written. So each window of the file is sent to the disk at once, and dropped while the next is on its way.
"""

from __future__ import annotations

import ctypes
import errno
import os
from typing import Any, BinaryIO

_WINDOW = 8 << 20
_WAIT_BEFORE, _WRITE, _WAIT_AFTER = 1, 2, 4

_sync_file_range = ctypes.CDLL(None, use_errno=True).sync_file_range
_sync_file_range.argtypes = ctypes.c_int, ctypes.c_int64, ctypes.c_int64, ctypes.c_uint


class WriteBehind:
    """Appends to an empty local file. The caller still has to flush and sync it."""

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        self._written = self._sent = self._dropped = 0

    def write(self, data: Any) -> None:
        """Append bytes. Raises OSError, also if earlier ones could not be written."""
        self._written += self._file.write(data)
        if self._written - self._sent < _WINDOW:
            return
        self._file.flush()
        self._sync(self._sent, self._written, _WRITE)
        if self._sent > self._dropped:
            self._sync(self._dropped, self._sent, _WAIT_BEFORE | _WRITE | _WAIT_AFTER)
            os.posix_fadvise(self._file.fileno(), self._dropped, self._sent - self._dropped, os.POSIX_FADV_DONTNEED)
        self._dropped, self._sent = self._sent, self._written

    def _sync(self, start: int, stop: int, flags: int) -> None:
        if _sync_file_range(self._file.fileno(), start, stop - start, flags) == 0:
            return
        number = ctypes.get_errno()
        if number not in (errno.ENOSYS, errno.EINVAL, errno.ESPIPE, errno.EOPNOTSUPP):
            raise OSError(number, os.strerror(number))  # the kernel reports it only once, so `fsync` would succeed
        os.fdatasync(self._file.fileno())
