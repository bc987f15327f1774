"""Copy into a snapshot what steps have changed in a file or below a directory, and write it back, perhaps elsewhere."""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress
from typing import NamedTuple

from taskgraph.loops.outputs.locks import opened

MOST_FILES = 10_000

Listing = Mapping[str, tuple[int, int, int]]
"""The mode, size and time of each entry, parents first. A name is what follows the root's path, such as ``/a/b``."""


def scan(root: str, but: Container[str] = ()) -> Listing | None:
    """Return the files, directories and links at and below a path. None: they are too many."""
    found, names = {}, [""]
    for name in names:
        if (status := _status(root + name)) is not None:
            found[name] = status
            if stat.S_ISDIR(status[0]):
                with suppress(OSError):
                    inner = (f"{name}/{entry}" for entry in os.listdir(root + name))
                    names += (one for one in inner if root + one not in but)
        if len(names) > MOST_FILES:
            return None
    return found


def _status(path: str) -> tuple[int, int, int] | None:
    with suppress(OSError):
        found = os.lstat(path)
        if stat.S_ISDIR(found.st_mode):
            return found.st_mode, 0, 0
        if stat.S_ISREG(found.st_mode) or stat.S_ISLNK(found.st_mode):
            return found.st_mode, found.st_size, found.st_mtime_ns
    return None


def remove(path: str) -> None:
    """Remove a file, a link or a whole directory, as far as possible."""
    try:
        os.unlink(path)
    except OSError:
        shutil.rmtree(path, ignore_errors=True)


class FileTree(NamedTuple):
    """A file or a directory at a boundary.

    Attributes
    ----------
    changed
        The content of the entries that steps have made or changed. None: there was no room for it.
    removed
        The entries of the setup code that steps have removed.
    """

    listing: Listing
    changed: Mapping[str, bytes | None]
    removed: tuple[str, ...]

    @classmethod
    def take(cls, root: str, first: Listing, now: Listing, room: int) -> FileTree:
        """Read what differs between two listings, the smallest files first, up to so many bytes."""
        changed: dict[str, bytes | None] = {name: None for name in now if now[name] != first.get(name)}
        for name in sorted(changed, key=lambda name: now[name][1]):
            mode, size, _ = now[name]
            if (room := room - size) >= 0 and not stat.S_ISDIR(mode):
                with suppress(OSError):
                    changed[name] = _read(root + name, mode)
        return cls(now, changed, tuple(name for name in first if name not in now))

    @property
    def nbytes(self) -> int:
        """The size of the contents."""
        return sum(len(content or b"") for content in self.changed.values())

    def omitted(self, root: str) -> list[str]:
        """Return the paths of the changed files whose content is missing, unless they have vanished meanwhile."""
        paths = (root + name for name, content in self.changed.items() if content is None)
        return [path for path in paths if os.path.isfile(path)]

    def restore(self, source: str, target: str, but: Container[str]) -> Iterator[str]:
        """Write the tree to a path, and yield the files that do not come out as they were.

        Parameters
        ----------
        source
            The tree as the failure has left it, if it still exists. It supplies the files without a content.
        target
            The same path, or one that the setup code has just filled. Its version of an unchanged file stays.
        but
            Paths to leave alone.
        """
        is_new = source != target
        for name in self.removed if is_new else (scan(target, but) or {}).keys() - self.listing.keys():
            remove(target + name)
        for name, status in self.listing.items():
            is_of_setup = is_new and name not in self.changed
            if target + name in but or (is_of_setup and os.path.lexists(target + name)):
                continue
            try:
                is_right = _restore(source + name, target + name, status, self.changed.get(name))
            except OSError:
                is_right = False
            if not (is_right or is_of_setup):
                yield target + name


def _read(path: str, mode: int) -> bytes:
    if stat.S_ISLNK(mode):
        return os.fsencode(os.readlink(path))
    with opened(path) as file:
        return file.read()


def _restore(source: str, target: str, status: tuple[int, int, int], content: bytes | None) -> bool:
    """Restore one entry, and return whether it is as it was. An existing file keeps its inode, since it may be open."""
    mode, _, time = status
    if stat.S_ISDIR(mode):
        os.makedirs(target, stat.S_IMODE(mode), exist_ok=True)
        return True
    if content is None:
        if not os.path.lexists(target):
            with suppress(OSError):
                os.link(source, target, follow_symlinks=False)
        if _status(source) != _status(target):
            shutil.copy2(source, target)
        return _status(target) == status
    if stat.S_ISLNK(mode) or os.path.islink(target) or not os.access(target, os.W_OK):
        remove(target)
    if stat.S_ISLNK(mode):
        os.symlink(content, target)
        return True
    with suppress(FileExistsError):
        os.close(os.open(target, os.O_CREAT | os.O_EXCL, 0o600))
    with opened(target, writes=True) as file:
        file.write(content)
        file.truncate()
    os.chmod(target, stat.S_IMODE(mode))
    os.utime(target, ns=(time, time))
    return True
