"""Carry out the steps of a plan. Each may be repeated after a kill, and keeps the bytes that it takes away."""

from __future__ import annotations

import os
import shutil
from collections.abc import Container
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from taskgraph.loop.steps.outputs.records import START, Change

_OUTSIDE = "_outside"
_CHUNK = 1 << 22


class Attic:
    """The bytes that undoing has taken away. ``out/log.txt@1200`` has those of ``out/log.txt`` from byte 1200 on."""

    def __init__(self, directory: Path, root: Path) -> None:
        self.directory, self._root = directory, root

    def place(self, path: Path, offset: int = 0) -> Path:
        """Return a free name for a part of a file."""
        inner = path.relative_to(self._root) if path.is_relative_to(self._root) else _OUTSIDE / path.relative_to("/")
        place = self.directory / inner.parent / f"{path.name[:200]}@{offset}"
        place.parent.mkdir(parents=True, exist_ok=True)
        while os.path.lexists(place):
            place = place.with_name(f"{place.name}~")
        return place

    def keep(self, path: Path, offset: int, size: int) -> None:
        """Copy a part of a file, as far as it exists."""
        if min(size, path.stat().st_size - offset) > 0:
            with path.open("rb") as file, self.place(path, offset).open("wb") as copy:
                copy_bytes(file, offset, copy, 0, size)

    def clear_out(self) -> None:
        """Remove what the job has written again."""
        for folder, _, names in os.walk(self.directory, topdown=False):
            inner = Path(folder).relative_to(self.directory)
            origin = Path("/", *inner.parts[1:]) if inner.parts[:1] == (_OUTSIDE,) else self._root / inner
            for name in names:
                original, _, offset = name.rstrip("~").rpartition("@")
                with suppress(OSError, ValueError):
                    if _has(origin / original, int(offset), Path(folder, name)):
                        os.unlink(Path(folder, name))
            with suppress(OSError):
                os.rmdir(folder)


def _has(path: Path, offset: int, part: Path) -> bool:
    with path.open("rb") as file, part.open("rb") as other:
        file.seek(offset)
        return all(file.read(len(chunk)) == chunk for chunk in iter(lambda: other.read(_CHUNK), b""))


def copy_bytes(source: BinaryIO, offset: int, target: BinaryIO, at: int, size: int) -> None:
    """Copy at most `size` bytes."""
    source.seek(offset)
    target.seek(at)
    while size > 0 and (chunk := source.read(min(size, _CHUNK))):
        size -= target.write(chunk)


class Undoer(NamedTuple):
    """Undoes changes.

    Attributes
    ----------
    root, journals
        The directories to which the paths of the program and the names of copies are relative.
    pinned
        Files that a process has mapped, or cannot close. They get the old content, and keep their inode.
    """

    root: Path
    journals: Path
    attic: Attic
    pinned: Container[Path] = ()

    def undo(self, step: Change) -> None:
        """Undo one change. What the code before the loop has written again goes to no attic."""
        path, copy, is_precious = self.root / step.path, self.journals / step.other, step.phase != START
        match step.kind:
            case "open" | "size" | "rewrite" if step.offset >= 0 and _is_file(path):
                if is_precious:
                    self.attic.keep(path, step.size, path.stat().st_size)
                if path.stat().st_size != step.size:
                    os.truncate(path, step.size)
            case "bytes" if _is_file(path):
                if is_precious:
                    self.attic.keep(path, step.offset, step.size)
                with copy.open("rb") as old, path.open("r+b") as file:
                    copy_bytes(old, step.at, file, step.offset, step.size)
            case "new" | "made" if os.path.lexists(path) and path not in self.pinned:
                if not is_precious:
                    path.unlink()
                elif step.kind == "made" or path.lstat().st_size:  # an empty file is a marker, such as of a failure
                    shutil.move(path, self.attic.place(path))
            case "removed" if step.other and os.path.lexists(copy):
                self._put(copy, path)
            case "renamed" | "moved" if os.path.lexists(path):
                self._merge(path, self.root / step.other)
            case "mkdir":
                with suppress(OSError):  # something in it stays
                    path.rmdir()
            case "rmdir":
                path.mkdir(step.offset, parents=True, exist_ok=True)
            case "lift" if not copy.exists():
                with path.open("rb") as file, (part := copy.with_name(f"{copy.name}.part")).open("wb") as end:
                    copy_bytes(file, step.size, end, 0, path.stat().st_size)
                part.rename(copy)
            case "land":
                _land(copy, path)

    def _put(self, source: Path, path: Path) -> None:
        """Give a file a name, in place of the one that has it."""
        if os.path.lexists(path) and os.path.samestat(source.lstat(), path.lstat()):
            source.unlink()  # the process died before it removed the file
        elif path in self.pinned and _is_file(path):
            with source.open("rb") as old, path.open("r+b") as file:
                shutil.copyfileobj(old, file, _CHUNK)
                file.truncate()
            source.unlink()
        else:
            if os.path.lexists(path) and path.lstat().st_size:
                shutil.move(path, self.attic.place(path))
            path.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(source, path)

    def _merge(self, source: Path, target: Path) -> None:
        """Give a file or directory its old name. If a new directory has that, move what is missing there."""
        if not os.path.lexists(target) or target in self.pinned:
            self._put(source, target)
        elif source.is_dir() and target.is_dir() and not source.is_symlink():
            for one in list(source.iterdir()):
                self._merge(one, target / one.name)
            with suppress(OSError):
                source.rmdir()


def _is_file(path: Path) -> bool:
    return path.is_file() and not path.is_symlink()


def _land(end: Path, path: Path) -> None:
    """Append a file to another. A note of the place comes first, so that a second try writes to the same one."""
    note = end.with_name(f"{end.name}.at")
    path.touch()
    if not note.is_symlink():
        note.symlink_to(str(path.stat().st_size))
    with end.open("rb") as source, path.open("r+b") as file:
        copy_bytes(source, 0, file, int(os.readlink(note)), end.stat().st_size)
