"""Find the files that the steps of a plan would leave in a state that never was. No I/O."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence

from taskgraph.loops.outputs.records import FINDS, MAKES, START, Change, is_within, rebased

Status = Callable[[str], tuple[int, int] | None]
"""Returns the size and the time of a file, or None if there is none."""

_COMPANIONS = "-journal", "-wal"
"""A database is only whole together with these files of its name: https://www.sqlite.org/howtocorrupt.html."""


def is_companion(path: str) -> bool:
    """Return whether a file belongs to another one, whose library makes and removes it as it likes."""
    return path.endswith(_COMPANIONS)


def may_vanish(path: str) -> bool:
    """Return whether a file is a companion, or a temporary one of Rust, which renames it by a raw system call."""
    return is_companion(path) or re.fullmatch(r"(.*/)?\.tmp[A-Za-z0-9]{6}", path) is not None


def main_file(path: str) -> str:
    """Return the file that a companion belongs to. Any other file stands for itself."""
    return path.rpartition("-")[0] if is_companion(path) else path


def parted_companions(left: Mapping[str, str], steps: Iterable[Change]) -> dict[str, str]:
    """Return the files that would go back while one that belongs to them stays, with the reason of that one."""
    reasons = {main_file(path): why for path, why in left.items() if why}
    undone = {one.path for one in steps if one.phase != START}
    return {path: reasons[main_file(path)] for path in undone if main_file(path) in reasons and not left.get(path)}


def with_later_names(stay: Mapping[str, str], records: Iterable[Change]) -> dict[str, str]:
    """Return the files that stay as they are, also under the names that some records give them."""
    found = dict(stay)
    for one in records:
        if one.kind == "renamed" and (why := found.get(one.other) or found.get(one.path)):
            found = dict.fromkeys(one.paths, why) | found
        elif one.kind == "moved":
            found = {rebased(path, one.other, one.path): why for path, why in found.items()} | found
    return found


def passing(records: Iterable[Change], exists: Callable[[str], bool]) -> set[str]:
    """Return the files that have come and gone within some records. Whatever became of them, nothing is amiss."""
    first: dict[str, Change] = {}
    for one in records:
        for path in one.paths:
            first.setdefault(path, one)
    made = (path for path, one in first.items() if one.kind in (*MAKES, "renamed") and path == one.path)
    return {path for path in made if not exists(path)}


def reoccupied(steps: Iterable[Change], starts: Iterable[Change], status: Status) -> set[str]:
    """Return the names that steps have given up, and under which somebody else has then put another file."""
    vacant: dict[str, tuple[int, int]] = {}  # with the old file, which stays if the process dies before its call
    found = set()
    for one in (*steps, *starts):
        source = one.paths[-1]
        if one.kind in (*FINDS, "removed", "renamed") and (old := vacant.pop(source, None)):
            found.update([source] * (old != (one.size, one.time)))
        if one.kind in (*MAKES, "renamed", "mkdir"):
            vacant.pop(one.path, None)
        elif one.kind in ("moved", "exchanged", "unrecorded"):
            vacant = {path: old for path, old in vacant.items() if not any(is_within(path, at) for at in one.paths)}
        if one.kind in ("removed", "renamed") and one.phase != START and not may_vanish(source):
            vacant[source] = one.size, one.time
    return found | {path for path, old in vacant.items() if status(path) not in (None, old)}


def too_short(steps: Sequence[Change], status: Status, but: Collection[str]) -> set[str]:
    """Return the files that steps would give a size for which there are not enough bytes."""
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
    """Return up to where some ranges have no hole."""
    end = 0
    for first, last in sorted(ranges):
        if first > end:
            break
        end = max(end, last)
    return end


class _Extents:
    """The ranges of each file that have real content, while a plan is played through. None: there is no such file."""

    def __init__(self, status: Status) -> None:
        self._status = status
        self._ranges: dict[str, list[tuple[int, int]] | None] = {}
        self._moves: list[Change] = []

    def of(self, path: str) -> list[tuple[int, int]] | None:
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
