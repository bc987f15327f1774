"""The files that an MPI library and its launcher leave behind: find them, and remove those that nobody uses.

This module reads only the environment and ``/proc``, so it works before MPI starts.
"""

from __future__ import annotations

import contextlib
import os
import re
import shutil
import socket
import stat
import time
from collections.abc import Callable, Iterable, Mapping

from taskgraph.core.system.memory_maps import memory_maps
from taskgraph.core.system.processes import Process, all_processes
from taskgraph.data_classes import NamedTuple

# The launcher's own directory, such as ``/tmp/ompi.PID``.
_OWN_DIRECTORY = re.compile(r"(ompi|prte|prted|prterun|pmix)[.-].*")
# Shared-memory files that MPI libraries create for their ranks: Open MPI 5 and 4, MPICH, Intel MPI.
_SEGMENT = re.compile(r"(sm_segment|vader_segment|mpich_shar_tmp|mpich_|psm2_shm|Intel_MPI_)[^/]*")
# That of a process that uses Open MPI 5 without a launcher: the second half of the job's number is 0.
_LONE_SEGMENT = re.compile(r"sm_segment\.[^/]+\.[0-9a-f]{1,4}0000\.0")


class LeftFile(NamedTuple):
    """A file to remove if its launcher dies first: its path without symbolic links, its device and its inode."""

    path: str
    device: int
    inode: int

    @classmethod
    def of(cls, path: str | os.PathLike[str]) -> LeftFile | None:
        """Identify the file at `path` without following a link. None if it is missing or belongs to another user."""
        try:
            status = os.lstat(path)
        except OSError:
            return None
        if status.st_uid != os.geteuid():
            return None
        place, name = os.path.split(path)
        return cls(os.path.join(os.path.realpath(place), name), status.st_dev, status.st_ino)

    def still_there(self) -> bool:
        """Return True if the path still leads to the same file, not to a newer one of the same name."""
        return LeftFile.of(self.path) == self

    def remove(self) -> bool:
        """Remove the file, or the directory with its content, and return True if it was there.

        It is removed only if its name is that of a launcher's or an MPI library's file, this user owns it, and device
        and inode are unchanged. Other users may replace the path at any moment. So no link is followed, and a directory
        is emptied through the descriptor that was checked.
        """
        place, name = os.path.split(self.path)
        if not (_SEGMENT.fullmatch(name) or _OWN_DIRECTORY.fullmatch(name)):
            return False
        with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
            within = _open_directory(place)
            opened.callback(os.close, within)
            found = os.open(name, os.O_PATH | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=within)
            opened.callback(os.close, found)
            status = os.fstat(found)
            if (status.st_uid, status.st_dev, status.st_ino) != (os.geteuid(), self.device, self.inode):
                return False
            if not stat.S_ISDIR(status.st_mode):
                os.unlink(name, dir_fd=within)
                return True
            for _ in range(3):  # another process may still be adding files
                shutil.rmtree(".", dir_fd=found, ignore_errors=True)
            os.rmdir(name, dir_fd=within)
            return True
        return False


def mpi_files(environ: Mapping[str, str], mapped: Iterable[str] | None = None) -> tuple[LeftFile, ...]:
    """Return the files that the MPI library and its launcher created for this rank, and leave behind when killed.

    Parameters
    ----------
    environ
        Usually ``os.environ``; Open MPI names its directory in ``PMIX_SERVER_TMPDIR``.
    mapped
        The files that the process has mapped; None: those of the calling process. They are complete once MPI has
        started.
    """
    directory = environ.get("PMIX_SERVER_TMPDIR")
    shared = {"/dev/shm", "/tmp", environ.get("TMPDIR", "/tmp").rstrip("/")}
    paths = {
        path
        for path in (mapped_files() if mapped is None else mapped)
        if os.path.dirname(path) in shared and _SEGMENT.fullmatch(os.path.basename(path))
    }
    if directory and _OWN_DIRECTORY.fullmatch(os.path.basename(directory)):  # jobs may share a directory of the site
        paths = {path for path in paths if not path.startswith(directory + "/")} | {directory}
    return tuple(left for path in sorted(paths) if (left := LeftFile.of(path)) is not None)


def own_segments(environ: Mapping[str, str]) -> list[str]:
    """Return the shared-memory files of MPI that the calling rank uses."""
    return [file.path for file in mpi_files(environ) if file.path.startswith("/dev/shm/") and file.still_there()]


def remove_own_segments(environ: Mapping[str, str]) -> None:
    """Remove MPI's shared-memory files of a rank that exits without ``MPI_Finalize``, or whose launcher may die."""
    for path in own_segments(environ):
        with contextlib.suppress(OSError):  # other ranks remove them too
            os.unlink(path)


def unused_segments(is_wanted: Callable[[LeftFile], bool]) -> list[LeftFile]:
    """Return this user's shared-memory files of MPI that no process has mapped. Their job has ended or is starting.

    Reading the maps of all processes is slow, so that happens only if some file `is_wanted`.
    """
    paths = [f"{place}/{name}" for place in ("/dev/shm", "/tmp") for name in os.listdir(place)]
    found = list(filter(is_wanted, mpi_files({}, paths)))
    used = {path for process in all_processes() for path in mapped_files(process)} if found else frozenset()
    return [file for file in found if file.path not in used]


def is_lone_segment(name: str) -> bool:
    """Return True for the shared-memory file of a process that uses Open MPI without a launcher.

    Nobody removes this file of 16 MB: ``MPI_Finalize`` leaves it to the launcher.
    """
    return _LONE_SEGMENT.fullmatch(name) is not None


def remove_lone_segments(older_s: float = 60.0) -> None:
    """Remove the shared-memory files that processes without a launcher have left.

    Parameters
    ----------
    older_s
        The minimum age of a file to remove, in seconds.
    """

    def is_old_and_lone(file: LeftFile) -> bool:
        with contextlib.suppress(OSError):  # already removed
            name = os.path.basename(file.path)
            return is_lone_segment(name) and time.time() - os.lstat(file.path).st_mtime >= older_s
        return False

    for file in unused_segments(is_old_and_lone):
        file.remove()


def lone_sessions(temporary: str) -> str:
    """Return the directory that Open MPI makes for all processes without a launcher. It leaves it behind.

    A rank whose launcher ends while MPI starts becomes such a process.
    """
    return os.path.join(os.path.realpath(temporary), f"ompi.{socket.gethostname()}.{os.geteuid()}")


def remove_empty_sessions(temporary: str, older_s: float = 60.0) -> None:
    """Remove the empty directories that Open MPI leaves for each process that used it without a launcher.

    Their names are ``ompi.HOST.UID/jf.0/NUMBER``. The directory of a live process is not empty, except just after the
    start of the process.

    Parameters
    ----------
    temporary
        The directory for temporary files.
    older_s
        The minimum age of a directory to remove, in seconds.
    """
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
        above = _open_directory(lone_sessions(temporary))
        opened.callback(os.close, above)
        jobs = os.open("jf.0", os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=above)
        opened.callback(os.close, jobs)
        for number in filter(str.isdigit, os.listdir(jobs)):
            with contextlib.suppress(OSError):  # it is in use, or already removed
                if time.time() - os.stat(number, dir_fd=jobs, follow_symlinks=False).st_mtime >= older_s:
                    os.rmdir(number, dir_fd=jobs)


def _open_directory(path: str) -> int:
    """Open a directory by its absolute path without following a symbolic link in any part of it."""
    found = os.open("/", os.O_PATH | os.O_CLOEXEC)
    for step in path.strip("/").split("/"):
        above = found
        try:
            found = os.open(step, os.O_PATH | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC, dir_fd=above)
        finally:
            os.close(above)
    return found


def mapped_files(process: Process | None = None) -> frozenset[str]:
    """Return the paths of all files that a process of this user has mapped; None: the calling process."""
    try:
        maps = memory_maps("/", pid=None if process is None else process.pid)
    except OSError:  # the process has ended
        return frozenset()
    return frozenset(one.file for one in maps if one.file.startswith("/"))


def pmix_library(process: Process | None = None) -> str | None:
    """Return the path of the ``libpmix`` that a process has loaded, if any; None: the calling process."""
    return next((path for path in mapped_files(process) if os.path.basename(path).startswith("libpmix")), None)
