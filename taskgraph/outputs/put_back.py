"""Put back the complete files that an undo has taken away, if the steps that run again do not make them.

A file counts for the step in which it is made. But a thread may write the frame of an earlier step, and a step may
save only when some time has passed. Nobody can tell at the undo. It shows when the job is past the failure again.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from taskgraph.outputs.logs import ChangeLogs
from taskgraph.outputs.records import Change, Progress, is_within


class _Taken(NamedTuple):
    path: str
    place: str
    segment: int
    due: Progress


class TakenFiles:
    """The complete files that undos have moved to the stash. The list outlasts another failure."""

    def __init__(self, logs: ChangeLogs, root: Path) -> None:
        self._logs, self._root, self._file = logs, root, logs.directory / "taken"

    def note(self, segment: int, step: Change, place: Path) -> None:
        """Note that the undo to a boundary is about to take a file away."""
        taken = _Taken(step.other, os.path.relpath(place, self._root), segment, (step.size, step.time))
        with self._file.open("a") as file:
            file.write(f"\n{json.dumps(taken)}")

    def _read(self) -> list[_Taken]:
        found = []
        with suppress(OSError):
            for line in self._file.read_text().splitlines():
                with suppress(ValueError):  # a kill has torn it
                    path, place, segment, due = json.loads(line)
                    found.append(_Taken(path, place, segment, tuple(due)))
        return found

    def due(self) -> Progress | None:
        """Return by when the job has run again all the steps in which they were made. None: there are none."""
        return max((one.due for one in self._read()), default=None)

    def first_segment(self) -> int | None:
        """Return the oldest segment whose log `put_back` needs."""
        return min((one.segment for one in self._read()), default=None)

    def put_back(self) -> list[str]:
        """Put back those that the job has not touched since, and that are still absent. Return their paths."""
        taken, back = self._read(), []
        first = min((one.segment for one in taken), default=0)
        since = self._logs.read((one for one in self._logs.spans() if one.last >= first), is_strict=False)
        touched = {path for one in since if one.process for path in one.paths}
        directories = {one.paths[-1] for one in since if one.kind in ("moved", "rmdir")}
        for one in reversed(taken):
            path, place = self._root / one.path, self._root / one.place
            if one.path in touched or _is_within_any(one.path, directories) or os.path.lexists(path):
                continue
            with suppress(OSError):  # the user has taken it out of the stash
                place.lstat()
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(place, path)
                back.append(one.path)
        self.forget()
        return back

    def forget(self) -> None:
        """Leave them in the stash."""
        self._file.unlink(missing_ok=True)


def _is_within_any(path: str, directories: Iterable[str]) -> bool:
    return any(is_within(path, directory) for directory in directories)
