"""Restore the complete files that a rollback removed, if the repeated steps do not create them again.

The journal attributes a file to the step during which it was created, and assumes that repeating the step recreates the
file. That can be wrong: a background thread may write the frame of an earlier step, or a step may save only when enough
time has passed. The rollback cannot know this. So it notes the files that it moves to the stash, and we check them once
the job has passed the point of failure again.

There is one exception. If files get random names, as the parts of a data set may, the repeated steps create *stand-ins*
under other names. Restoring the originals would then duplicate their data.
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

from taskgraph.data_classes import NamedTuple
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.records import MAKES, Change, Progress, is_within, rebased

_NUMBER = re.compile(r"\d[\d_:.T-]*")
_LEAST_RANDOM, _LEAST_STAMP = 5, 10
"""Thresholds for `differ_at_random`.

Random names differ in at least `_LEAST_RANDOM` characters. A number with at least `_LEAST_STAMP` digits is taken for a
timestamp, not for a step number.
"""


class _Taken(NamedTuple):
    """A removed file.

    Attributes
    ----------
    path, place
        The file's own path, and its path in the stash.
    segment
        The segment that begins at the boundary to which the job rolled back.
    due
        The progress at which the step that created the file has been repeated.
    """

    path: str
    place: str
    segment: int
    due: Progress


class TakenFiles:
    """The complete files that rollbacks have moved to the stash. The list is on disk, to survive another failure."""

    def __init__(self, logs: ChangeLogs, root: Path) -> None:
        self._logs, self._root, self._file = logs, root, logs.directory / "taken"

    def note(self, segment: int, step: Change, place: Path) -> None:
        """Note that the rollback to `segment` is about to undo the record `step` by moving its file to `place`."""
        taken = _Taken(step.other, os.path.relpath(place, self._root), segment, (step.size, step.time))
        with self._file.open("a") as file:
            file.write(f"\n{json.dumps(taken)}")

    def _read(self) -> list[_Taken]:
        found = []
        with suppress(OSError):
            for line in self._file.read_text().splitlines():
                with suppress(ValueError):  # a kill has left the line incomplete
                    path, place, segment, due = json.loads(line)
                    found.append(_Taken(path, place, segment, tuple(due)))
        return found

    def due(self) -> Progress | None:
        """Return the progress at which all steps that created the files have been repeated, or None without files."""
        return max((one.due for one in self._read()), default=None)

    def first_segment(self) -> int | None:
        """Return the oldest segment whose log `put_back` needs."""
        return min((one.segment for one in self._read()), default=None)

    def put_back(self) -> tuple[list[str], list[str]]:
        """Restore the listed files that are still absent, unless the job has touched their paths since the rollback.

        Returns
        -------
        back
            The paths of the restored files.
        replaced
            The paths of the files that stay in the stash because they have a stand-in.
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
            with suppress(OSError):  # the user may have removed the file from the stash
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
        """Delete the list, so that the files stay in the stash."""
        self._file.unlink(missing_ok=True)


class _StandIns:
    """Candidates for stand-ins: files that the repeated steps created under names that the first run did not use."""

    def __init__(self, root: Path, made: set[str], taken: set[str]) -> None:
        self._root = root
        self._repeating = set(map(_shape, made & taken))
        self._by_shape: dict[object, list[str]] = {}
        for path in sorted(made - taken):
            if os.path.lexists(root / path):
                self._by_shape.setdefault(_shape(path), []).append(path)

    def take(self, path: str, place: Path) -> bool:
        """Return whether a candidate replaces the file `path`, now at `place` in the stash. Each is used only once."""
        shape = _shape(path)
        for other in (others := self._by_shape.get(shape, [])):
            # If the names differ only in a short number, such as a pid, we have to compare the content. But the frames
            # of different steps can be equal too, so skip that test if names of this shape were created again
            # unchanged, which shows that they are not random.
            may_be_equal = shape not in self._repeating and place.is_file() and place.stat().st_size > 0
            if differ_at_random(path, other) or (may_be_equal and filecmp.cmp(place, self._root / other, False)):
                others.remove(other)
                return True
        return False


def _shape(path: str) -> object:
    """Return what a path has in common with its stand-in: the length, the suffix, and the positions of the slashes."""
    return len(path), os.path.splitext(path)[1], tuple(at for at, letter in enumerate(path) if letter == "/")


def differ_at_random(path: str, other: str) -> bool:
    """Return whether two paths of equal length differ in random text or a timestamp, rather than in a step number."""
    places = [at for at, (left, right) in enumerate(zip(path, other, strict=True)) if left != right]
    if not all(path[at].isdigit() and other[at].isdigit() for at in places):
        return len(places) >= _LEAST_RANDOM
    numbers = (found[0] for found in _NUMBER.finditer(path) if any(found.start() <= at < found.end() for at in places))
    return any(sum(len(part.lstrip("0") or "0") for part in re.findall(r"\d+", one)) >= _LEAST_STAMP for one in numbers)


def _is_within_any(path: str, directories: Iterable[str]) -> bool:
    return any(is_within(path, directory) for directory in directories)
