"""Keep the old content that repeated setup code has destroyed, where the rollback does not restore it.

Some changes of the repeated code stay (`repeated.py`). The journal's copies are then the only place where the old
content exists, and the rollback is about to delete them. So they are moved to the stash, where the user can find them.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from taskgraph.loops.outputs.records import Change
from taskgraph.state.outputs.stash import Stash, copy_bytes


class Salvage:
    """Moves old content to the stash. It lists what it has moved in the journal's directory, to survive a kill."""

    def __init__(self, journal: Path, stash: Stash, root: Path) -> None:
        self._list, self._journals, self._stash, self._root = journal / "salvaged", journal.parent, stash, root

    def keep_copy(self, record: Change) -> None:
        """Save the old content for a `record` that is not undone, before the journal deletes the record's copy."""
        copy = self._journals / record.other
        if record.kind == "removed" and os.path.lexists(copy):
            self.keep_file(copy, self._root / record.path)
        elif record.kind == "bytes" and copy.is_file():
            with copy.open("rb") as old, self._place(self._root / record.path, record.offset).open("wb") as part:
                copy_bytes(old, record.at, part, 0, record.size)

    def keep_file(self, file: Path, path: Path) -> None:
        """Move `file` to the stash, because it cannot be restored to its old `path`."""
        shutil.move(file, self._place(path, 0))

    def _place(self, path: Path, offset: int) -> Path:
        place = self._stash.place(path, offset)
        self._list.parent.mkdir(0o700, parents=True, exist_ok=True)
        with self._list.open("a") as file:
            file.write(f"\n{json.dumps([self._relative(path), offset, self._relative(place)])}")
        return place

    def _relative(self, path: Path) -> str:
        return str(path).removeprefix(f"{self._root}/")

    def settle(self) -> set[str]:
        """Delete the salvaged content that equals what its file contains now. Return the paths that still differ."""
        remaining = set()
        with suppress(FileNotFoundError):
            for line in self._list.read_text().splitlines():
                with suppress(ValueError):  # a kill has left the line incomplete
                    path, offset, place = json.loads(line)
                    if self._stash.is_needed(self._root / place, self._root / path, offset):
                        remaining.add(path)
            self._list.unlink()
        return remaining
