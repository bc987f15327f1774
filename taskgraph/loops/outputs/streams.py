"""Find the files that this process keeps open across steps, flush them, and reconnect them after a rollback.

At a boundary, all buffered output must be in the files, including that of C and Fortran. After a resume, the
descriptors that the setup code has opened must continue in the restored files, at the saved offsets.
"""

from __future__ import annotations

import ctypes
import fcntl
import os
import re
import stat
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from taskgraph.core.system.memory_maps import memory_maps
from taskgraph.data_classes import NamedTuple
from taskgraph.state.outputs.locks import is_own, opened

_GFORTRAN = re.compile(r"/libgfortran[^/]*\.so\.5")  # of GCC 8 and later
_UNITS = (*range(-1010, -9), *range(1000))
"""The Fortran unit numbers to probe. ``newunit=`` counts down from -10, and unit -1 never has a file."""

_SIGNATURES = {b"\x89HDF": "HDF5", b"CDF": "netCDF", b"SQLi": "SQLite", b"\x1f\x8b\x08": "gzip"}


class Descriptor(NamedTuple):
    """A descriptor that is open for writing, with the real path of its file."""

    fd: int
    path: str
    flags: int
    inode: int

    @property
    def offset(self) -> int:
        """The current file offset. A descriptor in append mode ignores it when writing."""
        with suppress(OSError):  # another thread may have closed it
            return os.lseek(self.fd, 0, os.SEEK_CUR)
        return 0

    def format(self) -> str | None:
        """Return the name of the file's format, if libraries for that format keep part of an open file in memory."""
        with suppress(OSError):
            with opened(self.path) as file:
                head = file.read(4)
            return next((name for signature, name in _SIGNATURES.items() if head.startswith(signature)), None)
        return None

    def connect(self, path: str, offset: int | None) -> None:
        """Make the descriptor write to the file that is now at `path`: at `offset`, or at the end if that is None."""
        # Another thread may have closed the descriptor, and its number may have been reused for another file.
        if os.fstat(self.fd).st_ino != self.inode:
            return
        if not os.path.samestat(os.fstat(self.fd), os.stat(path)):
            other = os.open(path, self.flags & (os.O_ACCMODE | os.O_APPEND))
            os.dup2(other, self.fd, os.get_inheritable(self.fd))
            os.close(other)
        os.lseek(self.fd, offset or 0, os.SEEK_END if offset is None else os.SEEK_SET)


def descriptors(follows: Callable[[str], bool]) -> list[Descriptor]:
    """Return the descriptors that are open for writing to the regular files that `follows` accepts, by number."""
    found, standard = [], set()
    for fd in sorted(map(int, os.listdir("/proc/self/fd"))):
        with suppress(OSError):
            path = os.readlink(f"/proc/self/fd/{fd}")
            if fd <= 2:
                standard.add(path)
            elif path.startswith("/") and path not in standard and follows(path):
                flags, status = fcntl.fcntl(fd, fcntl.F_GETFL), os.fstat(fd)
                if flags & os.O_ACCMODE and stat.S_ISREG(status.st_mode) and not is_own(fd):
                    found.append(Descriptor(fd, path, flags, status.st_ino))
    return found


def mapped_files(follows: Callable[[str], bool]) -> list[str]:
    """Return the files that `follows` accepts and that this process has mapped as shared, writable memory."""
    return sorted({one.file for one in memory_maps("/") if one.access[1::2] == "ws" and follows(one.file)})


class Runtimes:
    """The I/O buffers of the C library, and of each loaded copy of the GNU Fortran runtime."""

    def __init__(self) -> None:
        self._libc = ctypes.CDLL(None)
        self._units: dict[int, tuple[ctypes.CDLL, ctypes.c_int]] = {}

    def find(self) -> None:
        """Find the open Fortran units, and index them by descriptor."""
        self._units.clear()
        for path in {one.file for one in memory_maps("gfortran") if _GFORTRAN.search(one.file)}:
            with suppress(OSError):
                library = ctypes.CDLL(path, os.RTLD_NOLOAD)
                for unit in map(ctypes.c_int, _UNITS):
                    if (fd := library._gfortran_fnum_i4(ctypes.byref(unit))) > 2:
                        self._units[fd] = library, unit

    def flush(self) -> None:
        """Flush all C streams and the known Fortran units."""
        self._libc.fflush(None)
        for library, unit in self._units.values():
            library._gfortran_flush_i4(ctypes.byref(unit))

    def seek(self, offsets: Mapping[int, int]) -> None:
        """Seek the Fortran units to `offsets`, which is keyed by descriptor.

        Moving the descriptor is not enough: the runtime keeps its own position, and truncates the file there.
        """
        for fd in offsets.keys() & self._units.keys():
            library, unit = self._units[fd]
            numbers = unit, ctypes.c_int64(offsets[fd]), ctypes.c_int(os.SEEK_SET), ctypes.c_int()
            library._gfortran_fseek_sub(*map(ctypes.byref, numbers))


def earlier_names(now: Sequence[str], then: Sequence[str]) -> dict[str, str]:
    """Match the files that are open `now` with those that were open `then`, where their paths differ between launches.

    A path differs if it contains a timestamp, for example. Two paths match if they are equal apart from their
    directories, their digits, or both, and if no other path matches in the same way. Return the old path for each new
    path that has a match.
    """
    new = [path for path in dict.fromkeys(now) if path not in then]
    old = [path for path in dict.fromkeys(then) if path not in now]
    found: dict[str, str] = {}
    for form in (os.path.basename, _without_numbers, lambda path: _without_numbers(os.path.basename(path))[:16]):
        for path in [one for one in new if one not in found]:
            rivals = [one for one in new if one not in found and form(one) == form(path)]
            matches = [one for one in old if one not in found.values() and form(one) == form(path)]
            if len(rivals) == len(matches) == 1:
                found[path] = matches[0]
    return found


def _without_numbers(path: str) -> str:
    return "".join(letter for letter in path if not letter.isdigit())
