"""The directory of this user that contains all files of taskgraph on this machine.

Any user may create files in ``/dev/shm`` and ``/tmp``, under any name. So taskgraph uses a single directory there,
which only its user can enter. Its contents were made by that user and are trusted; nothing else is read. If another
user has taken the name of the directory, the next name is used.
"""

from __future__ import annotations

import contextlib
import errno
import logging
import os
import pwd
import re
import socket
import tempfile
from collections.abc import Callable
from functools import cache
from itertools import chain, count
from pathlib import Path
from typing import TypeVar

from taskgraph.config import from_environment
from taskgraph.errors import UsageError

log = logging.getLogger(__name__)

SHARED_MEMORY = Path("/dev/shm")
_NAME = re.compile(r"taskgraph-(\d+)(\.\d+)?")
_TRIES = 100

T = TypeVar("T")


def make_in_user_directory(make: Callable[[Path], T], base: Path | None = None) -> T:
    """Make something in this user's directory. Make the directory too if it does not exist.

    Parameters
    ----------
    make
        Called with the directory. It may be called again, because any process removes the directory if it is empty.
    base
        The directory that contains the user's directory. None: shared memory, or the directory for temporary files.

    Returns
    -------
    T
        The result of `make`.

    Raises
    ------
    UsageError
        The directory cannot be made, or its filesystem is full.
    """
    for _ in range(_TRIES):
        directory = _find_or_make(base or shared_memory())
        try:
            return make(directory)
        except FileNotFoundError:
            continue
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            remove_if_empty(directory)
            raise UsageError(
                f"{directory.parent} is full: remove files there that no process uses, or enlarge it (mount -o "
                "remount,size=, docker --shm-size=)"
            ) from None
    raise UsageError(
        f"{directory} was removed {_TRIES} times while taskgraph was creating files in it: check whether another "
        "process cleans it up"
    )


def user_files(base: Path) -> list[Path]:
    """Return the contents of this user's directories. There are several if a name was taken for a while."""
    named = ((path, _NAME.fullmatch(path.name)) for path in base.iterdir())
    files: list[Path] = []
    for directory in (path for path, name in named if name and int(name[1]) == os.geteuid() and is_private(path)):
        with contextlib.suppress(FileNotFoundError):  # it was empty and has been removed
            files += directory.iterdir()
    return sorted(files)


def remove_if_empty(directory: Path) -> None:
    """Remove a user's directory if it is empty. Ignore any other directory."""
    if _NAME.fullmatch(directory.name):
        with contextlib.suppress(OSError):
            directory.rmdir()


def check_private(path: Path) -> None:
    """Raise UsageError unless a path is a private directory: no link, owned by this user, and of mode 0700."""
    try:
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW | os.O_CLOEXEC)
    except OSError as error:
        raise UsageError(f"{path} cannot be used: {error}") from error
    try:
        status = os.fstat(descriptor)
    finally:
        os.close(descriptor)
    if status.st_uid != os.geteuid() or status.st_mode & 0o077:
        raise UsageError(
            f"{path} is not a private directory: it must not be a link, must belong to you, and have mode 0700"
        )


def is_private(path: Path) -> bool:
    """Return True if a path is a directory that only this user can enter."""
    try:
        check_private(path)
    except UsageError:
        return False
    return True


def shared_memory() -> Path:
    """Return where the directories of all users are.

    That is ``TASKGRAPH_DIRECTORY``, or else shared memory, or else the directory for temporary files.

    Raises
    ------
    UsageError
        The variable names no directory.
    """
    if chosen := from_environment("directory", os.environ):
        path = Path(os.path.expanduser(os.path.expandvars(chosen)))
        if not path.is_absolute() or not path.is_dir():
            raise UsageError(
                f"TASKGRAPH_DIRECTORY={chosen!r} is not the absolute path of a directory on {socket.gethostname()}: "
                "choose one that is local to each host, preferably in memory"
            )
        return path
    return SHARED_MEMORY if _is_tmpfs(SHARED_MEMORY) else Path(tempfile.gettempdir())


def filesystem_of(path: Path) -> str:
    """Return the type of the filesystem that has a path, or an empty string if that is not known."""
    path = path.resolve()
    return next((kind for point, kind in reversed(_mounts()) if path.is_relative_to(point)), "")


def _find_or_make(base: Path) -> Path:
    """Return the first private directory among the possible names; make it if there is none.

    The process that makes it logs which file had taken the name before.
    """
    first = base / f"taskgraph-{os.geteuid()}"
    taken = []
    for path in chain([first], (first.with_name(f"{first.name}.{number}") for number in count(1))):
        try:
            path.mkdir(mode=0o700)
        except FileExistsError:
            if is_private(path):
                return path
            taken.append(path)
        except OSError as error:
            raise UsageError(
                f"{path} cannot be created ({error}): set TASKGRAPH_DIRECTORY to a writable directory"
            ) from error
        else:
            if taken:
                log.warning("%s: the files of this job are in %s", _describe_owner(taken[0]), path)
            return path
    raise AssertionError("there is always another name")


def _describe_owner(path: Path) -> str:
    """Describe what has taken a name of ours, and whose it is."""
    try:
        status = path.lstat()
    except OSError:
        return f"{path} was in the way, and is gone"
    if status.st_uid == os.geteuid():
        return f"{path} is in the way: it is yours, but not a directory with mode 0700"
    try:
        user = pwd.getpwuid(status.st_uid).pw_name
    except KeyError:
        user = str(status.st_uid)
    return f"{path} is in the way: user {user} created it"


def _mounts() -> list[tuple[Path, str]]:
    """Return each mount point with the type of its filesystem. Later ones hide earlier ones."""
    try:
        mounts = Path("/proc/self/mounts").read_text(encoding="utf-8", errors="replace")
    except OSError:
        return []
    return sorted(((Path(line.split()[1]), line.split()[2]) for line in mounts.splitlines()), key=lambda one: one[0])


@cache
def _is_tmpfs(path: Path) -> bool:
    return dict(_mounts()).get(path) == "tmpfs" and os.access(path, os.W_OK | os.X_OK)
