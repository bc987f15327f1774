"""Keep the bytes that a rollback removes from files, until the job has written them again.

A rollback must never lose data, even if the repeated steps write something else. Whatever it truncates, overwrites or
removes therefore goes into the *stash*, a directory below ``.taskgraph-outputs/undone/``.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from taskgraph.state.outputs.locks import opened

CHUNK = 1 << 22
_OUTSIDE = "_outside"


class Stash:
    """A directory of parts of files. ``out/log.txt@1200`` holds bytes of ``out/log.txt`` that began at offset 1200."""

    def __init__(self, directory: Path, root: Path) -> None:
        self.directory, self._root = directory, root

    def mirror(self, path: Path) -> Path:
        """Return the path in the stash that corresponds to the program's file `path`."""
        if path.is_relative_to(self._root):
            return self.directory / path.relative_to(self._root)
        return self.directory / _OUTSIDE / path.relative_to("/")

    def place(self, path: Path, offset: int = 0) -> Path:
        """Return an unused stash path for the part of `path` that begins at `offset`, and create its directory."""
        place = self._first_place(path, offset)
        place.parent.mkdir(parents=True, exist_ok=True)
        while os.path.lexists(place):
            place = place.with_name(f"{place.name}~")
        return place

    def _first_place(self, path: Path, offset: int) -> Path:
        return self.mirror(path).with_name(f"{path.name[:200]}@{offset}")

    def keep(self, path: Path, offset: int, size: int) -> None:
        """Copy up to `size` bytes of `path`, beginning at `offset`, into the stash."""
        if min(size, path.stat().st_size - offset) > 0:
            with opened(path) as file, self.place(path, offset).open("wb") as copy:
                copy_bytes(file, offset, copy, 0, size)

    def has_file(self, path: Path) -> bool:
        """Return whether the stash has a part of `path` that begins at offset 0."""
        return os.path.lexists(self._first_place(path, 0))

    def is_needed(self, place: Path, path: Path, offset: int) -> bool:
        """Delete the part at `place` if `path` has the same bytes at `offset`. Return whether the part still exists."""
        if _contains_part(path, str(offset), place):
            place.unlink()
            with suppress(OSError):
                while (place := place.parent).is_relative_to(self.directory):
                    place.rmdir()
            return False
        return os.path.lexists(place)

    def clear_out(self) -> set[Path]:
        """Delete the parts that the job has written again identically. Return the files that still have parts here."""
        remaining = set()
        for folder, _, names in os.walk(self.directory, topdown=False):
            inner = Path(folder).relative_to(self.directory)
            origin = Path("/", *inner.parts[1:]) if inner.parts[:1] == (_OUTSIDE,) else self._root / inner
            for name in names:
                original, _, offset = name.rstrip("~").rpartition("@")
                if _contains_part(origin / original, offset, Path(folder, name)):
                    Path(folder, name).unlink(missing_ok=True)
                else:
                    remaining.add(origin / original)
            with suppress(OSError):
                os.rmdir(folder)
        return remaining


def _contains_part(path: Path, offset: str, part: Path) -> bool:
    """Return whether the file `path` contains the bytes of `part` at `offset`."""
    try:
        if part.is_symlink():
            return os.readlink(part) == os.readlink(path)
        if not path.is_file():  # opening a named pipe would block until it has a writer
            return False
        with opened(path) as file, part.open("rb") as other:
            file.seek(int(offset))
            return all(file.read(len(chunk)) == chunk for chunk in iter(lambda: other.read(CHUNK), b""))
    except (OSError, ValueError):
        return False


def copy_bytes(source: BinaryIO, offset: int, target: BinaryIO, at: int, size: int) -> None:
    """Copy at most `size` bytes from position `offset` of `source` to position `at` of `target`."""
    source.seek(offset)
    target.seek(at)
    while size > 0 and (chunk := source.read(min(size, CHUNK))):
        size -= target.write(chunk)
