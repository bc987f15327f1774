"""Decide which changes a resume undoes. No I/O.

Rule 1: a change is undone only if the file is the job's own, or `outputs=` names it.
Rule 2: of the code before the loop, only changes to files that the loops change too are undone.
Rule 3: nothing is undone beneath a change that stays: one by somebody else, by `on_commit`, or one without a copy.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from taskgraph.loop.steps.outputs.ownership import Ownership
from taskgraph.loop.steps.outputs.records import COMMIT, LOOP, START, WITH_COPY, Change, is_within, rebased

FOREIGN = "they were there before the job, and may belong to others too; if they do not, list them in outputs="
DISTURBED = "somebody else has changed them"
COMMITTED = "tg.on_commit has written them too, and that is never undone"
LOST = "the journal has no copy of their old content; give it more room by outputs_limit_mb="
ELSEWHERE = "they lie outside of this copy of the run"

_FINDS = ("open", "size", "rewrite")
_FACTS = ("ours", "shared")
_PASSIVE = ("left", "emptied", "boundary", *_FACTS)


class Surroundings(NamedTuple):
    """What a plan has to know of the files as they are now.

    Attributes
    ----------
    status
        Returns the size and the time of a file, or None if there is none.
    is_named, is_kept
        Return whether `outputs=` names a path, and whether the journal still has one of its copies.
    is_copy, is_moved
        Whether the files have other times than the job gave them, and whether the working directory is another one.
    half_undone
        The paths that an undo was changing when it was killed.
    """

    status: Callable[[str], tuple[int, int] | None]
    is_named: Callable[[str], bool]
    is_kept: Callable[[str], bool]
    is_copy: bool = False
    is_moved: bool = False
    half_undone: Collection[str] = ()


@dataclass
class UndoPlan:
    """What a resume does.

    Attributes
    ----------
    steps
        The records to undo, in this order. Two kinds are only here: ``lift`` sets the end of a file aside, from `size`
        on, and ``land`` appends it again.
    facts
        The records that stand for the old ones afterwards.
    left
        The files that do not come out as they were at the boundary, each with the reason. It is empty if all is well.
    """

    steps: list[Change] = field(default_factory=list)
    facts: list[Change] = field(default_factory=list)
    left: dict[str, str] = field(default_factory=dict)


def plan_undo(before: Ownership, steps: Sequence[Change], start: Sequence[Change], now: Surroundings) -> UndoPlan:
    """Plan the way back to a boundary, given what the loops and then the code before them have done since."""
    after, plan = before.copy(), UndoPlan()
    judged = [(one, *after.take(one)) for one in steps]
    outputs = after.outputs(now.is_named) | before.outputs(now.is_named) | set(now.half_undone)
    outputs |= {path for one, is_ours, _ in judged if is_ours and one.phase != START for path in one.paths}
    _add_other_names(outputs, start)
    for path in now.half_undone:
        after.files[path] = after.of(path)._replace(sizes=())
    appended = _appended_by_calls(start)
    start = condensed([one._replace(phase=START) if one.path in appended else one for one in start])
    judged += [(one, *after.take(one, is_copy=now.is_copy)) for one in start]
    paths = {path for one in (*steps, *start) if one.kind != "boundary" for path in one.paths}

    walk = _Walk(now, plan, outputs, _without_copy(condensed(steps), now))
    for path in sorted(paths):
        if (status := now.status(path)) and after.of(path).differs(status[0], None if now.is_copy else status[1]):
            after.disown(path)
            walk.block(path, DISTURBED)
    undone = [record for record, *verdict in reversed(judged) if walk.undoes(record, *verdict)]
    plan.steps = [one for one in reversed(condensed(undone[::-1])) if one.kind not in _PASSIVE]
    for path, size in appended.items():
        if path in outputs and path not in walk.blocked:
            plan.steps = [Change("lift", START, "", path, size=size), *plan.steps, Change("land", START, "", path)]
            walk.block(path, COMMITTED)

    earlier = before.files.keys() if now.is_copy else before.files.keys() & _earlier_names(paths, steps)
    for path in sorted(paths | earlier):
        stays = path in walk.blocked
        standing = after.of(path) if stays or (path in paths and path not in outputs) else before.of(path)
        standing = before.of(path) if stays and path not in after.files else standing
        if standing.is_ours or standing.is_shared:
            phase = COMMIT if stays else LOOP if path in outputs else START
            plan.facts.append(Change("ours" if standing.is_ours else "shared", phase, "", path))
    return plan


class _Walk:
    """Goes through the records from the last to the first."""

    def __init__(self, now: Surroundings, plan: UndoPlan, outputs: set[str], lost: set[str]) -> None:
        self._now, self._plan, self._outputs, self._lost = now, plan, outputs, lost
        self.blocked: dict[str, str] = {}
        self._later: dict[str, tuple[int, int] | None] = {}
        self._moved: dict[str, str] = {}

    def block(self, path: str, why: str) -> None:
        self.blocked.setdefault(path, why)
        if self._plan.left.setdefault(path, "") == "" and why in (DISTURBED, LOST):
            self._plan.left[path] = why

    def undoes(self, record: Change, is_ours: bool, is_disturbed: bool) -> bool:
        if record.kind == "boundary" or (record.phase == START and not _concerns(record, self._outputs)):
            return False
        why = self._why_not(record, is_ours)
        for path in record.paths if why else ():
            self.block(path, why)
            if record.phase != COMMIT and self._has_effect(record):
                self._plan.left[path] = self._plan.left[path] or why
        if record.phase == COMMIT and record.kind in _FINDS:
            self._later[record.path] = record.size, record.time
        if record.kind == "moved" and why:
            self._moved |= dict.fromkeys(record.paths, why)
        elif record.kind == "moved":
            self.blocked |= {rebased(path, *record.paths): reason for path, reason in self.blocked.items()}
        if is_disturbed:
            self.block(record.paths[-1], DISTURBED)
        return not why

    def _why_not(self, record: Change, is_ours: bool) -> str:
        for path in record.paths:
            if why := self.blocked.get(path) or next(
                (self._moved[it] for it in self._moved if is_within(path, it)), ""
            ):
                return why
        if record.phase == COMMIT:
            return COMMITTED
        if record.kind in _PASSIVE:
            return ""
        if record.phase == START:
            return LOST if _is_lost(record, self._now) else ""
        if self._now.is_moved and record.path.startswith("/"):
            return ELSEWHERE
        if not (is_ours or self._now.is_named(record.paths[-1])):
            return DISTURBED if record.paths[-1] in self._outputs else FOREIGN
        return "" if self._lost.isdisjoint(record.paths) else LOST

    def _has_effect(self, record: Change) -> bool:
        """Return False if a file was only open, as a database is for a query."""
        if record.kind not in ("open", "size"):
            return record.kind not in (*_PASSIVE, "bytes")
        later = self._later.get(record.path) or self._now.status(record.path)
        return later is None or later[0] != record.size or (later[1] != record.time and not self._now.is_copy)


def _concerns(record: Change, paths: Collection[str]) -> bool:
    if record.kind == "moved":
        return any(is_within(path, record.other) for path in paths)
    return any(path in paths for path in record.paths)


def _add_other_names(outputs: set[str], start: Sequence[Change]) -> None:
    """Add the names that outputs have had or got in the code before the loop, as by a backup."""
    renames = [one for one in start if one.kind in ("renamed", "moved")]
    for one in (*renames, *reversed(renames)):
        if one.kind == "moved":
            outputs |= {rebased(path, one.other, one.path) for path in outputs}
        elif _concerns(one, outputs):
            outputs.update(one.paths)


def _earlier_names(paths: set[str], steps: Sequence[Change]) -> set[str]:
    """Return these paths, and the names that they had before their directories were moved."""
    names = set(paths)
    for one in reversed(steps):
        if one.kind == "moved":
            names |= {rebased(path, one.path, one.other) for path in names}
    return names


def _appended_by_calls(start: Sequence[Change]) -> dict[str, int]:
    """Return the files that the code before the loop has changed and pending calls have then extended, with sizes."""
    sizes: dict[str, int] = {}
    changed, others = set[str](), set[str]()
    for one in start:
        if one.phase == START and one.kind != "left":
            (others if one.path in sizes else changed).add(one.path)
        elif one.kind in ("open", "size") and one.path in changed:
            sizes.setdefault(one.path, one.size)
        elif one.kind != "left":
            others.add(one.path)
    return {path: size for path, size in sizes.items() if path not in others}


def _is_lost(record: Change, now: Surroundings) -> bool:
    needs_copy = record.kind in WITH_COPY and record.phase != COMMIT and record.offset >= 0
    return needs_copy and not now.is_kept(record.other)


def _without_copy(records: Iterable[Change], now: Surroundings) -> set[str]:
    """Return the paths that cannot go all the way back. Half of the way would leave a file that never existed."""
    lost: set[str] = set()
    for one in records:
        if _is_lost(one, now) or not lost.isdisjoint(one.paths):
            lost.update(one.paths)
    return lost


def condensed(records: Sequence[Change]) -> list[Change]:
    """Return records that lead back to the same first state, without those that only lead to a later one.

    Those that only tell who has changed a file stay, with a negative `offset`.
    """
    return list(_condensing(records))


def _condensing(records: Iterable[Change]) -> Iterator[Change]:
    sizes: dict[str, int] = {}  # as first found; -1: the file is new
    covered: dict[str, set[tuple[int, int]]] = {}
    for one in records:
        kind, path = one.kind, one.path
        if one.phase == COMMIT or kind in ("removed", "renamed", "new", "made"):
            size, ranges = sizes.pop(one.paths[-1], None), covered.pop(one.paths[-1], set())
            if kind == "renamed" and size is not None and one.phase != COMMIT:
                sizes[path], covered[path] = size, ranges
            elif kind in ("new", "made") and one.phase != COMMIT:
                sizes[path] = -1
            yield one._replace(other="", offset=-1) if kind == "removed" and size == -1 else one
        elif kind == "moved":
            sizes = {rebased(name, one.other, path): size for name, size in sizes.items()}
            covered = {rebased(name, one.other, path): ranges for name, ranges in covered.items()}
            yield one
        elif kind in _FINDS:
            yield one._replace(offset=-(path in sizes))
            sizes.setdefault(path, one.size)
        elif kind != "bytes":
            yield one
        elif one.offset < sizes.get(path, one.offset + 1) and (one.offset, one.size) not in covered.get(path, ()):
            covered.setdefault(path, set()).add((one.offset, one.size))
            yield one


def merged(records: Sequence[Change]) -> list[Change]:
    """Return the records of several segments as one, so that a file that each step writes has only a few."""
    kept: list[Change | None] = []
    closed: dict[str, int] = {}
    rewritten: set[str] = set()
    for one in condensed(records):
        if one.kind == "boundary" or (one.kind == "size" and one.offset < 0):
            continue
        at = closed.pop(one.path, None)
        last = None if at is None else kept[at]
        is_again = one.offset < 0 and (one.kind == "open" or (one.kind == "rewrite" and one.path in rewritten))
        if is_again and at is not None and last is not None and last[1:] == one._replace(offset=0)[1:]:
            kept[at] = None
            continue
        if one.kind == "left":
            closed[one.path] = len(kept)
        elif one.kind in ("rewrite", "new"):
            rewritten.add(one.path)
        elif one.kind != "bytes":
            rewritten.difference_update(one.paths)
        kept.append(one)
    return [one for one in kept if one is not None]
