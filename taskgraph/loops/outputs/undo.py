"""Execute the undo operations that `plan.py` has chosen.

In this module, a *step* is one undo operation, not a step of the program's loop. The job may be killed during a
rollback, so each step is safe to repeat. A step saves the bytes that it removes in the stash, unless they are only what
the setup code of this launch has just written.
"""

from __future__ import annotations

import os
import shutil
import zlib
from collections.abc import Callable, Container
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO

from taskgraph.data_classes import NamedTuple
from taskgraph.loops.outputs import consistency, reasons
from taskgraph.loops.outputs.records import START, Change
from taskgraph.loops.outputs.salvage import Salvage
from taskgraph.state.outputs.locks import opened
from taskgraph.state.outputs.stash import CHUNK, Stash, copy_bytes

_FINGERPRINT = 256


class StepRefused(Exception):
    """A file is not in the state that an undo step expects, so it is left alone. The argument is the reason."""


class Undoer(NamedTuple):
    """Undoes recorded changes, one at a time.

    Attributes
    ----------
    root
        The directory to which the program's paths are relative.
    journals
        The directory to which the names of the journal's copies are relative.
    salvage
        Receives the files that cannot get their old names back.
    pinned
        Files that a process has mapped or cannot close. Their old content is written in place, to keep the inode.
    on_complete
        Called before a complete file is moved to the stash, with the undo step and the file's path in the stash.
    as_found
        Whether the job ends after this rollback instead of resuming. Nothing will then rewrite the output of the setup
        code, so that output goes to the stash. The files also get their old mtimes back, because the next resume would
        take a later mtime for a sign of another writer.
    keeps_all
        Whether the setup code of an earlier launch is undone too. Somebody may have added to that launch's files in the
        meantime, so the output of the setup code goes to the stash.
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
        path, copy, needs_stash = self.root / step.path, self.journals / step.other, self._needs_stash(step)
        if step.kind == "bytes" and consistency.is_companion(step.path) and not os.path.lexists(path):
            # SQLite has removed its journal or write-ahead log without a record, as happens when our library is not
            # preloaded. In that case, our copy holds the whole file.
            path.touch()
        match step.kind:
            case "open" | "size" | "rewrite" if step.offset >= 0 and _is_file(path):
                self._cut(path, step)
                if self.as_found:
                    with suppress(PermissionError):  # only the file's owner may set its times
                        os.utime(path, ns=(path.stat().st_atime_ns, step.time))
            case "bytes" if _is_file(path):
                if needs_stash:
                    self.stash.keep(path, step.offset, step.size)
                with copy.open("rb") as old, opened(path, writes=True) as file:
                    copy_bytes(old, step.at, file, step.offset, step.size)
            case "new" | "made" if os.path.lexists(path) and path not in self.pinned:
                if step.phase == START and not (needs_stash and path.lstat().st_size):
                    path.unlink()
                # An empty file whose record has an `offset` of 0 is a marker that `markers.py` has decided to keep.
                elif step.kind == "made" or step.offset or path.lstat().st_size:
                    self._take_away(path, step)
            case "removed" if step.other and os.path.lexists(copy):
                self._put(copy, path, needs_stash=needs_stash)
            case "renamed" | "moved" if os.path.lexists(path):
                self._merge(path, self.root / step.other, step)
                if step.kind == "moved" and step.phase != START and os.path.lexists(path):
                    raise StepRefused(reasons.NAME_TAKEN)
            case "mkdir":
                with suppress(OSError):  # the directory still contains a file that is not rolled back
                    path.rmdir()
            case "rmdir":
                path.mkdir(step.offset, parents=True, exist_ok=True)
            case "lift" if not copy.exists():
                with opened(path) as file, (part := copy.with_name(f"{copy.name}.part")).open("wb") as end:
                    copy_bytes(file, step.size, end, 0, path.stat().st_size)
                part.rename(copy)
            case "land":
                _land(copy, path)

    def _needs_stash(self, step: Change) -> bool:
        """Return whether the content that `step` removes must be saved in the stash."""
        return step.phase != START or self.as_found or self.keeps_all

    def _cut(self, path: Path, step: Change) -> None:
        size = path.stat().st_size
        if size < step.size:
            raise StepRefused(reasons.SHORTER)
        if size == step.size:
            return
        with opened(path, writes=True) as file:
            # If somebody has inserted or deleted earlier bytes, truncating at the recorded size would cut into output
            # from before the boundary. The checksum detects that.
            if step.kind == "size" and step.at and fingerprint(file, step.size) != step.at:
                raise StepRefused(reasons.DISTURBED)
            if self._needs_stash(step):
                self.stash.keep(path, step.size, size)
            file.truncate(step.size)

    def _take_away(self, path: Path, step: Change) -> None:
        place = self.stash.place(self.root / (step.other or step.path))
        if step.other:
            self.on_complete(step, place)
        shutil.move(path, place)

    def _put(self, source: Path, path: Path, *, needs_stash: bool) -> None:
        """Move `source` to `path`, replacing any file there."""
        if os.path.lexists(path) and os.path.samestat(source.lstat(), path.lstat()):
            source.unlink()  # the copy is a hard link: the process died before it removed the original
        elif path in self.pinned and _is_file(path):
            if needs_stash:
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
        """Rename `source` back to `target`. If both are directories, move the entries that `target` lacks."""
        # An empty file at the old name may be replaced: a later step of the loop created it, and died before writing.
        is_marker = step.phase != START and _is_file(target) and not target.stat().st_size
        if not os.path.lexists(target) or target in self.pinned or is_marker:
            self._put(source, target, needs_stash=self._needs_stash(step))
        elif source.is_dir() and target.is_dir() and not source.is_symlink():
            for one in list(source.iterdir()):
                self._merge(one, target / one.name, step)
            with suppress(OSError):
                source.rmdir()
        elif step.phase == START and step.kind == "moved":  # the setup code has just created a file at `target`
            self.salvage.keep_file(source, target)


def fingerprint(file: BinaryIO, size: int) -> int:
    """Return a checksum of the last bytes before position `size`. It must match ``fingerprint`` in ``copies.c``."""
    file.seek(max(size - _FINGERPRINT, 0))
    return zlib.adler32(file.read(min(size, _FINGERPRINT))) + 1


def _is_file(path: Path) -> bool:
    return path.is_file() and not path.is_symlink()


def _land(end: Path, path: Path) -> None:
    """Append the file `end` to `path`. The offset is stored first, so that a retry after a kill writes there again."""
    note = end.with_name(f"{end.name}.at")
    path.touch()
    if not note.is_symlink():
        note.symlink_to(str(path.stat().st_size))
    with end.open("rb") as source, opened(path, writes=True) as file:
        copy_bytes(source, 0, file, int(os.readlink(note)), end.stat().st_size)
