"""Make a file that has no name and lies in memory."""

from __future__ import annotations

import ctypes
import os
import platform

_CALL = {"x86_64": 319, "aarch64": 279, "ppc64le": 360}
"""The number of the system call `memfd_create`."""

_CLOSE_ON_EXEC = 1


def memory_file(name: str) -> int:
    """Return the descriptor of a new, empty file. A Python for an old glibc, as conda's, has no `os.memfd_create`."""
    if hasattr(os, "memfd_create"):
        return os.memfd_create(name)  # noqa: TID251
    descriptor: int = _system_call(_CALL[platform.machine()], name.encode(), _CLOSE_ON_EXEC)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor


_system_call = ctypes.CDLL(None, use_errno=True).syscall
