"""Check that a rollback does not leave files in a state that never existed. No I/O.

Some files cannot be rolled back, and undoing only part of a set of related changes is worse than undoing none. For
example, a database must not be rolled back without its write-ahead log, and a file must not be extended with bytes that
nobody wrote. The functions here find such files, and `plan.py` then leaves them alone.

A *companion* is SQLite's rollback journal or write-ahead log, which lies beside its database. An argument named `steps`
holds journal records: either the undo steps of a plan, or the records of the loop's steps. Each function says which.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from taskgraph.loops.outputs.records import FINDS, MAKES, START, Change, is_within, rebased

Status = Callable[[str], tuple[int, int] | None]
"""Returns the current size and modification time of a file, or None if the file does not exist."""

_COMPANIONS = "-journal", "-wal"
"""The suffixes of the files that must stay in sync with a database: https://www.sqlite.org/howtocorrupt.html."""


def is_companion(path: str) -> bool:
    """Return whether `path` is SQLite's journal or write-ahead log, which SQLite creates and removes at will."""
    return path.endswith(_COMPANIONS)


def may_vanish(path: str) -> bool:
    """Return whether a file may disappear without a record, so that its absence is no sign of another writer.

    That holds for SQLite's journals, and for the temporary files of Rust libraries. Rust renames these with a raw
    system call, which the journal does not see.
    """
    return is_companion(path) or re.fullmatch(r"(.*/)?\.tmp[A-Za-z0-9]{6}", path) is not None


def main_file(path: str) -> str:
    """Return the database that `path` is a companion of, or `path` itself if it is not a companion."""
    return path.rpartition("-")[0] if is_companion(path) else path


def parted_companions(left: Mapping[str, str], steps: Iterable[Change]) -> dict[str, str]:
    """Return the files that a plan would roll back without their database, or without its companions.

    Parameters
    ----------
    left
        The files that are not rolled back, each with the reason.
    steps
        The undo steps of the plan.

    Returns
    -------
    dict
        For each such file, the reason why its related file is not rolled back.
    """
    reasons = {main_file(path): why for path, why in left.items() if why}
    undone = {one.path for one in steps if one.phase != START}
    return {path: reasons[main_file(path)] for path in undone if main_file(path) in reasons and not left.get(path)}


def with_later_names(stay: Mapping[str, str], records: Iterable[Change]) -> dict[str, str]:
    """Extend `stay`, the files that are not rolled back and the reasons, by their other names in `records`."""
    found = dict(stay)
    for one in records:
        if one.kind == "renamed" and (why := found.get(one.other) or found.get(one.path)):
            found = dict.fromkeys(one.paths, why) | found
        elif one.kind == "moved":
            found = {rebased(path, one.other, one.path): why for path, why in found.items()} | found
    return found


def passing(records: Iterable[Change], exists: Callable[[str], bool]) -> set[str]:
    """Return the transient files: those that `records` create and that no longer exist. They need no warning."""
    first: dict[str, Change] = {}
    for one in records:
        for path in one.paths:
            first.setdefault(path, one)
    made = (path for path, one in first.items() if one.kind in (*MAKES, "renamed") and path == one.path)
    return {path for path in made if not exists(path)}


def reoccupied(steps: Iterable[Change], starts: Iterable[Change], status: Status) -> set[str]:
    """Return the paths that the loop has removed or renamed away, and where someone else has since put another file.

    `steps` are the records of the loop, and `starts` are the records of the setup code that has run since.
    """
    # The size and modification time of the file that last had each vacated path. Finding that same file there is no
    # sign of another writer: a record precedes its call, and the process may have died in between.
    vacant: dict[str, tuple[int, int]] = {}
    found = set()
    for one in (*steps, *starts):
        source = one.paths[-1]
        old = vacant.pop(source, None) if one.kind in (*FINDS, "removed", "renamed") else None
        if old and old != (one.size, one.time):
            found.add(source)
        if one.kind in (*MAKES, "renamed", "mkdir"):
            vacant.pop(one.path, None)
        elif one.kind in ("moved", "exchanged", "unrecorded"):
            vacant = {path: old for path, old in vacant.items() if not any(is_within(path, at) for at in one.paths)}
        if one.kind in ("removed", "renamed") and one.phase != START and not may_vanish(source):
            vacant[source] = one.size, one.time
    return found | {path for path, old in vacant.items() if status(path) not in (None, old)}


def too_short(steps: Sequence[Change], status: Status, but: Collection[str]) -> set[str]:
    """Return the files whose old size cannot be restored, because bytes would be missing.

    This simulates the undo steps `steps`. A file is too short if its present content and the journal's copies together
    do not cover its old size. The paths in `but` are never returned.
    """
    files, short = _Extents(status), set()
    for step in steps:
        ranges = files.of(step.path)
        if step.kind == "bytes" and ranges is not None:
            ranges.append((step.offset, step.offset + step.size))
        elif step.kind in FINDS and step.offset >= 0 and ranges is not None:
            if _covered(ranges) < step.size and step.path not in but:
                short.add(step.path)
            ranges[:] = [(0, step.size)]
        else:
            files.undo(step)
    return short


def _covered(ranges: Iterable[tuple[int, int]]) -> int:
    """Return the offset up to which `ranges` cover a file from its start, without a hole."""
    end = 0
    for first, last in sorted(ranges):
        if first > end:
            break
        end = max(end, last)
    return end


class _Extents:
    """Tracks which byte ranges of each file hold real content while a plan is simulated."""

    def __init__(self, status: Status) -> None:
        self._status = status
        self._ranges: dict[str, list[tuple[int, int]] | None] = {}
        self._moves: list[Change] = []

    def of(self, path: str) -> list[tuple[int, int]] | None:
        """Return the ranges of `path` at this point of the simulation, or None if no such file exists then."""
        if path not in self._ranges:
            today = path
            for move in reversed(self._moves):
                today = rebased(today, move.other, move.path)
            status = self._status(today)
            self._ranges[path] = None if status is None else [(0, status[0])]
        return self._ranges[path]

    def undo(self, step: Change) -> None:
        if step.kind in MAKES:
            self._ranges[step.path] = None
        elif step.kind == "removed":
            self._ranges[step.path] = [(0, step.size)] if step.other else None
        elif step.kind == "renamed":
            self._ranges[step.other], self._ranges[step.path] = self.of(step.path), None
        elif step.kind == "moved":
            moved = {path: rebased(path, step.path, step.other) for path in self._ranges}
            self._ranges |= {then: self._ranges.pop(now) for now, then in moved.items() if then != now}
            self._moves.append(step)
