"""Carry out the steps of a plan. Each may be repeated after a kill, and keeps the bytes that it takes away."""

from __future__ import annotations

import os
import shutil
import zlib
from collections.abc import Callable, Container
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from taskgraph.loops.outputs import consistency, reasons
from taskgraph.loops.outputs.locks import opened
from taskgraph.loops.outputs.records import START, Change
from taskgraph.loops.outputs.salvage import Salvage
from taskgraph.loops.outputs.stash import CHUNK, Stash, copy_bytes

_FINGERPRINT = 256


class StepRefused(Exception):
    """A file is not as a step expects it, and stays. The argument is the reason."""


class Undoer(NamedTuple):
    """Undoes changes.

    Attributes
    ----------
    root, journals
        The directories to which the paths of the program and the names of copies are relative.
    salvage
        Takes the files that cannot get their old names.
    pinned
        Files that a process has mapped, or cannot close. They get the old content, and keep their inode.
    on_complete
        Is told of a complete file that is about to be taken away: the step, and its place in the stash.
    as_found
        Whether the job does not go on. Then no program writes again what the code before the loop has written, and the
        files need their old times: the journal would take a later one for the sign of another writer.
    keeps_all
        Whether the code before the loop of an earlier launch is undone too. What that has written is older than this
        resume, and somebody may have added to it since.
    """

    root: Path
    journals: Path
    stash: Stash
    salvage: Salvage
    pinned: Container[Path] = ()
    on_complete: Callable[[Change, Path], None] = lambda step, place: None
    as_found: bool = False
    keeps_all: bool = False

    def undo(self, step: Change) -> None:
        """Undo one change.

        Raises
        ------
        StepRefused, OSError
        """
        path, copy, is_precious = self.root / step.path, self.journals / step.other, self._is_precious(step)
        if step.kind == "bytes" and consistency.is_companion(step.path) and not os.path.lexists(path):
            path.touch()  # SQLite has removed it unseen, as without the preloaded library. Then the copy has all of it
        match step.kind:
            case "open" | "size" | "rewrite" if step.offset >= 0 and _is_file(path):
                self._cut(path, step)
                if self.as_found:
                    with suppress(PermissionError):  # only its owner may
                        os.utime(path, ns=(path.stat().st_atime_ns, step.time))
            case "bytes" if _is_file(path):
                if is_precious:
                    self.stash.keep(path, step.offset, step.size)
                with copy.open("rb") as old, opened(path, writes=True) as file:
                    copy_bytes(old, step.at, file, step.offset, step.size)
            case "new" | "made" if os.path.lexists(path) and path not in self.pinned:
                if step.phase == START and not (is_precious and path.lstat().st_size):
                    path.unlink()
                elif step.kind == "made" or step.offset or path.lstat().st_size:  # else `markers.py` lets it stay
                    self._take_away(path, step)
            case "removed" if step.other and os.path.lexists(copy):
                self._put(copy, path, is_precious=is_precious)
            case "renamed" | "moved" if os.path.lexists(path):
                self._merge(path, self.root / step.other, step)
            case "mkdir":
                with suppress(OSError):  # something in it stays
                    path.rmdir()
            case "rmdir":
                path.mkdir(step.offset, parents=True, exist_ok=True)
            case "lift" if not copy.exists():
                with opened(path) as file, (part := copy.with_name(f"{copy.name}.part")).open("wb") as end:
                    copy_bytes(file, step.size, end, 0, path.stat().st_size)
                part.rename(copy)
            case "land":
                _land(copy, path)

    def _is_precious(self, step: Change) -> bool:
        """Return whether what a step takes away goes to the stash."""
        return step.phase != START or self.as_found or self.keeps_all

    def _cut(self, path: Path, step: Change) -> None:
        size = path.stat().st_size
        if size < step.size:
            raise StepRefused(reasons.SHORTER)
        if size == step.size:
            return
        with opened(path, writes=True) as file:
            # An edit that has moved the content would make us cut through what earlier steps have written.
            if step.kind == "size" and step.at and fingerprint(file, step.size) != step.at:
                raise StepRefused(reasons.DISTURBED)
            if self._is_precious(step):
                self.stash.keep(path, step.size, size)
            file.truncate(step.size)

    def _take_away(self, path: Path, step: Change) -> None:
        place = self.stash.place(self.root / (step.other or step.path))
        if step.other:
            self.on_complete(step, place)
        shutil.move(path, place)

    def _put(self, source: Path, path: Path, *, is_precious: bool) -> None:
        """Give a file a name, in place of the one that has it."""
        if os.path.lexists(path) and os.path.samestat(source.lstat(), path.lstat()):
            source.unlink()  # the process died before it removed the file
        elif path in self.pinned and _is_file(path):
            if is_precious:
                self.stash.keep(path, 0, path.stat().st_size)
            with source.open("rb") as old, opened(path, writes=True) as file:
                shutil.copyfileobj(old, file, CHUNK)
                file.truncate()
            source.unlink()
        else:
            if os.path.lexists(path) and path.lstat().st_size:
                shutil.move(path, self.stash.place(path))
            path.parent.mkdir(parents=True, exist_ok=True)
            shutil.move(source, path)

    def _merge(self, source: Path, target: Path, step: Change) -> None:
        """Give a file or directory its old name. If a new directory has that, move what is missing there."""
        # A later step has made it, and died before it wrote.
        is_marker = step.phase != START and _is_file(target) and not target.stat().st_size
        if not os.path.lexists(target) or target in self.pinned or is_marker:
            self._put(source, target, is_precious=self._is_precious(step))
        elif source.is_dir() and target.is_dir() and not source.is_symlink():
            for one in list(source.iterdir()):
                self._merge(one, target / one.name, step)
            with suppress(OSError):
                source.rmdir()
        elif step.phase == START and step.kind == "moved":  # the code has just made a file of this name
            self.salvage.keep_file(source, target)


def fingerprint(file: BinaryIO, size: int) -> int:
    """Return a checksum of the bytes before a size, as the library does."""
    file.seek(max(size - _FINGERPRINT, 0))
    return zlib.adler32(file.read(min(size, _FINGERPRINT))) + 1


def _is_file(path: Path) -> bool:
    return path.is_file() and not path.is_symlink()


def _land(end: Path, path: Path) -> None:
    """Append a file to another. A note of the place comes first, so that a second try writes to the same one."""
    note = end.with_name(f"{end.name}.at")
    path.touch()
    if not note.is_symlink():
        note.symlink_to(str(path.stat().st_size))
    with end.open("rb") as source, opened(path, writes=True) as file:
        copy_bytes(source, 0, file, int(os.readlink(note)), end.stat().st_size)
