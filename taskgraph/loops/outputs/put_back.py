"""Put back the complete files that an undo has taken away, if the steps that run again do not make them.

A file counts for the step in which it is made. But a thread may write the frame of an earlier step, and a step may
save only when some time has passed. Nobody can tell at the undo. It shows when the job is past the failure again.

But the parts of a data set may get random names. Then the steps have made others in their place.
"""

from __future__ import annotations

import filecmp
import json
import os
import re
import shutil
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.records import MAKES, Change, Progress, is_within, rebased

_NUMBER = re.compile(r"\d[\d_:.T-]*")
_LEAST_RANDOM, _LEAST_STAMP = 5, 10
"""Random names differ in at least so many letters. A number with so many digits is a time, and counts no steps."""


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

    def put_back(self) -> tuple[list[str], list[str]]:
        """Put back those that the job has not touched since, and that are still absent.

        Returns
        -------
        back, replaced
            Their paths, and the paths of those that stay because a file with another name stands for them.
        """
        taken, back, replaced = self._read(), [], []
        first = min((one.segment for one in taken), default=0)
        since = self._logs.read((one for one in self._logs.spans() if one.last >= first), is_strict=False)
        touched = {path for one in since if one.process for path in one.paths}
        directories = {one.paths[-1] for one in since if one.kind in ("moved", "rmdir")}
        made = {one.path for one in since if one.process and one.kind in (*MAKES, "renamed")}
        for move in (one for one in since if one.kind == "moved"):
            made = {rebased(path, move.other, move.path) for path in made}
        stand_ins = _StandIns(self._root, made, {one.path for one in taken})
        for one in reversed(taken):
            path, place = self._root / one.path, self._root / one.place
            if one.path in touched or _is_within_any(one.path, directories) or os.path.lexists(path):
                continue
            with suppress(OSError):  # the user has taken it out of the stash
                place.lstat()
                if stand_ins.take(one.path, place):
                    replaced.append(one.path)
                    continue
                path.parent.mkdir(parents=True, exist_ok=True)
                shutil.move(place, path)
                back.append(one.path)
        self.forget()
        return back, replaced

    def forget(self) -> None:
        """Leave them in the stash."""
        self._file.unlink(missing_ok=True)


class _StandIns:
    """The files that the repeated steps have made under names that the first run did not use."""

    def __init__(self, root: Path, made: set[str], taken: set[str]) -> None:
        self._root = root
        self._repeating = set(map(_shape, made & taken))
        self._by_shape: dict[object, list[str]] = {}
        for path in sorted(made - taken):
            if os.path.lexists(root / path):
                self._by_shape.setdefault(_shape(path), []).append(path)

    def take(self, path: str, place: Path) -> bool:
        """Return whether one of them stands for a file that lies at a place in the stash. None does so twice."""
        shape = _shape(path)
        for other in (others := self._by_shape.get(shape, [])):
            # Of names that differ in a short number, as a pid, only the content tells. But frames may be equal too.
            may_be_equal = shape not in self._repeating and place.is_file() and place.stat().st_size > 0
            if differ_at_random(path, other) or (may_be_equal and filecmp.cmp(place, self._root / other, False)):
                others.remove(other)
                return True
        return False


def _shape(path: str) -> object:
    return len(path), os.path.splitext(path)[1], tuple(at for at, letter in enumerate(path) if letter == "/")


def differ_at_random(path: str, other: str) -> bool:
    """Return whether two paths of equal length differ in a random text or a time, and not in the number of a step."""
    places = [at for at, (left, right) in enumerate(zip(path, other, strict=True)) if left != right]
    if not all(path[at].isdigit() and other[at].isdigit() for at in places):
        return len(places) >= _LEAST_RANDOM
    numbers = (found[0] for found in _NUMBER.finditer(path) if any(found.start() <= at < found.end() for at in places))
    return any(sum(len(part.lstrip("0") or "0") for part in re.findall(r"\d+", one)) >= _LEAST_STAMP for one in numbers)


def _is_within_any(path: str, directories: Iterable[str]) -> bool:
    return any(is_within(path, directory) for directory in directories)
