"""Files that only this user can read, shared memory files, and file locks that end with their process."""

from __future__ import annotations

import fcntl
import mmap
import os
from pathlib import Path

from taskgraph.core.system.processes import Process


def open_private(path: str, flags: int) -> int:
    """Serve as the ``opener`` of `open`. A file that it creates has mode 0600."""
    return os.open(path, flags | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)


def link_or_copy(source: str | Path, target: str | Path) -> None:
    """Give a file a second name that outlives the first. A hard link may fail, and on BeeGFS turn out symbolic."""
    try:
        os.link(source, target, follow_symlinks=False)
        if os.path.samestat(os.lstat(source), os.lstat(target)):
            return
        os.unlink(target)
    except FileExistsError:
        raise
    except OSError:
        pass
    import shutil  # keepers import this module, and should stay small

    shutil.copy2(source, target, follow_symlinks=False)


def write_atomically(path: Path, text: str) -> None:
    """Write a file of mode 0600 that appears only when it is complete."""
    draft = path.with_name(f".{path.name}.{os.getpid()}")
    descriptor = os.open(draft, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        with open(descriptor, "w", encoding="utf-8") as file:
            file.write(text)
        os.replace(draft, path)
    except OSError:  # the filesystem is full
        draft.unlink(missing_ok=True)
        raise


def create_shared(path: Path, nbytes: int) -> mmap.mmap:
    """Make a file of zeros, and map it into memory.

    Raises
    ------
    FileExistsError
    OSError
        There is no space for the file.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        os.posix_fallocate(descriptor, 0, nbytes)  # fail here if tmpfs is full, not with SIGBUS later
        return mmap.mmap(descriptor, nbytes)
    finally:
        os.close(descriptor)


def open_shared(path: Path, line: int) -> mmap.mmap:
    """Map a file that `create_shared` made. Raises ValueError if it does not consist of lines of `line` bytes."""
    descriptor = os.open(path, os.O_RDWR | os.O_CLOEXEC | os.O_NOFOLLOW)
    try:
        size = os.fstat(descriptor).st_size
        if size == 0 or size % line:
            raise ValueError(f"{path} has {size} bytes, not a multiple of {line}")
        return mmap.mmap(descriptor, size)
    finally:
        os.close(descriptor)


def write_process(path: Path, process: Process, text: str = "") -> None:
    """Write a file whose first line identifies a process, followed by `text`."""
    write_atomically(path, f"{process.pid} {process.start}\n{text}")


def read_process(path: Path) -> Process | None:
    """Return the process that the first line of a file identifies. None if there is no such file or line."""
    try:
        pid, start = path.read_text(encoding="utf-8").split("\n", 1)[0].split()
        return Process(int(pid), int(start))
    except (OSError, ValueError):
        return None


def lock(path: Path) -> int | None:
    """Lock a file until the returned descriptor is closed or the process dies.

    Returns
    -------
    int or None
        None if another process holds the lock.
    """
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC | os.O_NOFOLLOW, 0o600)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except BlockingIOError:
        os.close(descriptor)
        return None
    return descriptor
