"""Keep the old bytes that the repeated code has destroyed, and that an undo does not put back."""

from __future__ import annotations

import json
import os
import shutil
from contextlib import suppress
from pathlib import Path

from taskgraph.loops.outputs.records import Change
from taskgraph.loops.outputs.stash import Stash, copy_bytes


class Salvage:
    """Moves such bytes to the stash. Its list of them, in the directory of a journal, outlasts a kill."""

    def __init__(self, journal: Path, stash: Stash, root: Path) -> None:
        self._list, self._journals, self._stash, self._root = journal / "salvaged", journal.parent, stash, root

    def keep_copy(self, record: Change) -> None:
        """Keep the old content of a record that is not undone, before its copy is cleared away."""
        copy = self._journals / record.other
        if record.kind == "removed" and os.path.lexists(copy):
            self.keep_file(copy, self._root / record.path)
        elif record.kind == "bytes" and copy.is_file():
            with copy.open("rb") as old, self._place(self._root / record.path, record.offset).open("wb") as part:
                copy_bytes(old, record.at, part, 0, record.size)

    def keep_file(self, file: Path, path: Path) -> None:
        """Keep a file that cannot have its old name."""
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
        """Remove what is equal to the bytes that are in its place now. Return the paths of the rest."""
        remaining = set()
        with suppress(FileNotFoundError):
            for line in self._list.read_text().splitlines():
                with suppress(ValueError):  # a kill has torn it
                    path, offset, place = json.loads(line)
                    if self._stash.is_needed(self._root / place, self._root / path, offset):
                        remaining.add(path)
            self._list.unlink()
        return remaining
