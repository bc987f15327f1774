"""Save a temporary file or directory in a snapshot, and restore it, possibly under another path.

The journal does not cover temporary directories, so `temporaries.py` stores their content in snapshots. To keep these
small, a `FileTree` holds only the content that the loop's steps have changed. After a failure, the setup code runs
again and creates the rest.
"""

from __future__ import annotations

import os
import shutil
import stat
from collections.abc import Container, Iterator, Mapping
from contextlib import suppress

from taskgraph.core.system.files import link_or_copy
from taskgraph.data_classes import NamedTuple
from taskgraph.state.outputs.locks import opened

MOST_FILES = 10_000

Listing = Mapping[str, tuple[int, int, int]]
"""The mode, size and modification time of each entry of a tree, with directories before their contents.

A key is the suffix to append to the root's path, such as ``/a/b``. The root itself has the empty key.
"""


def scan(root: str, but: Container[str] = ()) -> Listing | None:
    """List `root` and all below it, except the paths in `but`. Return None for more than `MOST_FILES` entries."""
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
    """The state of a file or a directory tree at a boundary.

    Attributes
    ----------
    listing
        All entries at the boundary.
    changed
        The content of each entry that the loop has created or changed. It is None for a directory, and for a file that
        did not fit into the snapshot or could not be read.
    removed
        The entries that the setup code created and the loop has removed.
    """

    listing: Listing
    changed: Mapping[str, bytes | None]
    removed: tuple[str, ...]

    @classmethod
    def take(cls, root: str, first: Listing, now: Listing, room: int) -> FileTree:
        """Read the entries of `root` that differ between the listings `first` (before the loop) and `now`.

        At most `room` bytes are read, beginning with the smallest files.
        """
        changed: dict[str, bytes | None] = {name: None for name in now if now[name] != first.get(name)}
        for name in sorted(changed, key=lambda name: now[name][1]):
            mode, size, _ = now[name]
            if (room := room - size) >= 0 and not stat.S_ISDIR(mode):
                with suppress(OSError):
                    changed[name] = _read(root + name, mode)
        return cls(now, changed, tuple(name for name in first if name not in now))

    @property
    def nbytes(self) -> int:
        """The total size of the saved file contents."""
        return sum(len(content or b"") for content in self.changed.values())

    def omitted(self, root: str) -> list[str]:
        """Return the paths of the changed files whose content was not saved, and that still exist."""
        paths = (root + name for name, content in self.changed.items() if content is None)
        return [path for path in paths if os.path.isfile(path)]

    def restore(self, source: str, target: str, but: Container[str]) -> Iterator[str]:
        """Restore the tree at `target`, and yield the paths of the files that could not be restored exactly.

        Parameters
        ----------
        source
            The path of the tree that the failed launch has left behind, which may no longer exist. Files whose content
            was not saved are taken from there.
        target
            Either `source` itself, or a new path that the rerun setup code has just filled. In a new path, files that
            the loop has not changed stay as the setup code wrote them.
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
    """Restore one entry, and return whether that has succeeded.

    An existing file is overwritten in place, keeping its inode, because the program may have it open.
    """
    mode, _, time = status
    if stat.S_ISDIR(mode):
        os.makedirs(target, stat.S_IMODE(mode), exist_ok=True)
        return True
    if content is None:
        if not os.path.lexists(target):
            link_or_copy(source, target)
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
