"""Keep the files of a finished run when the same job starts afresh and overwrites them.

The journal saves the old content anyway, so that it can undo the change. Before it discards those copies, this module
stores them under their original names in a directory where the user can find them.
"""

from __future__ import annotations

import filecmp
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path

from taskgraph.core.system.files import link_or_copy
from taskgraph.loops.outputs.records import Change
from taskgraph.state.outputs.stash import Stash, copy_bytes


class PreviousRun:
    """A directory with the same layout as the working directory. Files are kept only if this directory exists."""

    def __init__(self, directory: Path, root: Path) -> None:
        self.directory, self._root, self._mirror = directory, root, Stash(directory, root).mirror

    def begin(self) -> None:
        """Create an empty directory for the files of the last finished run, discarding those of any earlier run."""
        self.drop()
        self.directory.mkdir(0o700, parents=True)

    def drop(self) -> None:
        """Remove the directory to free its disk space."""
        shutil.rmtree(self.directory, ignore_errors=True)

    def size(self) -> int:
        """Return the total size of the kept files in bytes."""
        return sum(path.lstat().st_size for path in self._files())

    def keep(self, records: Iterable[Change], journals: Path, born: int, room: int) -> None:
        """Keep the files of the previous run that `records` remove or overwrite completely.

        Parameters
        ----------
        journals
            The directory to which the names of the journal's copies are relative.
        born
            When the current job started. Files with an older mtime belong to the previous run.
        room
            The limit on the total size of the kept files, in bytes.
        """
        if not self.directory.exists():
            return
        room -= self.size()
        rewritten: dict[str, int] = {}
        for one in records:
            if one.kind == "rewrite" and one.time < born:
                rewritten[one.path] = one.size
            is_removed = one.kind == "removed" and one.time < born
            is_whole = one.kind == "bytes" and rewritten.pop(one.path, None) == one.size
            if (is_removed or is_whole) and one.other and one.size <= room:
                room -= one.size
                self._keep(one, journals / one.other)

    def _keep(self, record: Change, copy: Path) -> None:
        place = self._mirror(self._root / record.path)
        if os.path.lexists(place):
            return
        try:
            place.parent.mkdir(parents=True, exist_ok=True)
            if record.kind == "removed":
                link_or_copy(copy, place)
            else:
                with copy.open("rb") as old, place.open("xb") as file:
                    copy_bytes(old, record.at, file, 0, record.size)
        except OSError:
            with suppress(OSError):
                place.unlink()

    def clear_out(self) -> bool:
        """Remove the kept files that the new run has reproduced exactly. Return whether any files remain."""
        for path in self._files():
            with suppress(OSError):
                if filecmp.cmp(path, self._root / path.relative_to(self.directory), shallow=False):
                    path.unlink()
        for folder, _, _ in os.walk(self.directory, topdown=False):
            with suppress(OSError):
                os.rmdir(folder)
        return self.directory.exists()

    def _files(self) -> list[Path]:
        return [Path(folder, name) for folder, _, names in os.walk(self.directory) for name in names]
