"""Decide which recorded changes a resume undoes, and in which order. This module does no I/O.

A rollback must not destroy the data of others, nor leave files in a state that never existed. The plan therefore
follows five rules:

1. Content is removed only from a file of which there is no sign of another writer. Unless the job owns the file or
names it in ``outputs=``, it must also be no database, and no child may have been writing it at the boundary. Giving a
file its old name back removes no content, so that is done for any file.
2. `repeated.py` decides which changes of the repeated setup code are undone. Anything else that this code destroyed is
saved by `salvage.py`.
3. Some changes have to stay: those of another writer, those of an `on_commit` callback, and those whose old content was
not saved. No earlier change to the same file is undone.
4. A later change is not undone either if it belongs together with a change that stays (`consistency.py`).
5. Each file that does not return to its state at the boundary gets a reason from `reasons.py`.

`UndoPlan.steps` are undo operations. All other variables named `steps` hold the records that the steps of the program's
loops have produced since the boundary.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import field
from pathlib import PurePosixPath

from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.loops.outputs import consistency, reasons
from taskgraph.loops.outputs.compaction import condensed
from taskgraph.loops.outputs.markers import with_markers_judged
from taskgraph.loops.outputs.ownership import Observation, Ownership
from taskgraph.loops.outputs.records import (
    CHILD,
    COMMIT,
    FACTS,
    FINDS,
    LOOP,
    MAKES,
    NOT_NEEDED,
    NOTES,
    START,
    WITH_COPY,
    Change,
    is_within,
    rebased,
)
from taskgraph.loops.outputs.repeated import Entries, RepeatedCode

_PASSIVE = ("emptied", "boundary", "disturbed", *NOTES, *FACTS)
_OF_APPENDS = ("open", "size", "wrote", "blind", "left", "drained")
_WITHIN_TURN = ("bytes", "emptied", *NOTES)
_NAME_CHANGES = ("removed", "rmdir", "renamed", "moved")


class Surroundings(NamedTuple):
    """What the planner needs to know about the current state of the files. The callbacks do its I/O.

    Attributes
    ----------
    status
        Returns the size and mtime of a file, or None if there is no such file.
    exists
        Returns whether anything exists at a path.
    entries
        Yields the entries of a directory.
    is_named
        Returns whether ``outputs=`` names a path.
    is_kept
        Returns whether the journal still has the copy with a given name.
    was_taken
        Returns whether an earlier rollback has moved a file to the stash.
    is_copy
        Whether the files no longer have the mtimes that the job gave them, as when the run's directory was copied.
    is_moved
        Whether the working directory has changed since the boundary.
    half_undone
        The paths that an earlier rollback was changing when it was killed.
    claims
        Takes the paths to check, and the paths that this launch has open. Returns the checked paths that others use
        too, each with the reason (`claims.py`).
    also_undone
        Paths for which the changes of the setup code are undone, in addition to the outputs of the loops.
    is_edited
        Whether the program was edited since it ran the recorded steps.
    is_database
        Returns whether a file is a database of SQLite.
    """

    status: consistency.Status
    exists: Callable[[str], bool]
    entries: Entries
    is_named: Callable[[str], bool]
    is_kept: Callable[[str], bool]
    was_taken: Callable[[str], bool]
    is_copy: bool = False
    is_moved: bool = False
    half_undone: Collection[str] = ()
    claims: Callable[[set[str], set[str]], Mapping[str, str]] = lambda paths, held: {}
    also_undone: Collection[str] = ()
    is_edited: bool = False
    is_database: Callable[[str], bool] = lambda path: False


@dataclass
class UndoPlan:
    """The operations of a rollback, and their expected result.

    Attributes
    ----------
    steps
        The undo operations in order, each given as the record to undo. Two kinds occur only in plans: ``lift`` sets
        aside the end of a file from position `size` on, and ``land`` appends that end again. In a record that creates a
        file, `other` is the file's final name if the file was completed, and `offset` says whether to remove the file
        even if it is empty.
    facts
        The ownership records that replace the undone logs.
    left
        The files that do not return to their state at the boundary, each with the reason. An empty reason means that no
        warning is needed.
    spoiled
        Those among them that cannot end as in a run without failures: they lack what the kept steps wrote, or have
        what the undone steps appended. The repeat may well overwrite the others.
    ahead
        Those among them that have changes of the undone steps, and of nobody else unless the job's writes were counted.
    of_threads
        The files that are truncated or removed although a background thread wrote them. The thread may lag behind the
        loop, so the removed data may belong to steps that are not repeated.
    unused
        The records that are not undone, but whose copies must be salvaged because they hold the only old content.
    back
        The paths that are rolled back.
    of_start
        The job's own files that only its setup code writes.
    salvaged
        The paths whose old content exists only in the stash. Set when the plan has been executed.
    refusal
        Why none of the loop's steps can be rolled back. Empty if they can.
    """

    steps: list[Change] = field(default_factory=list)
    facts: list[Change] = field(default_factory=list)
    left: dict[str, str] = field(default_factory=dict)
    spoiled: set[str] = field(default_factory=set)
    ahead: set[str] = field(default_factory=set)
    of_threads: set[str] = field(default_factory=set)
    unused: list[Change] = field(default_factory=list)
    back: set[str] = field(default_factory=set)
    of_start: set[str] = field(default_factory=set)
    salvaged: set[str] = field(default_factory=set)
    refusal: str = ""


def plan_undo(
    before: Ownership, steps: Sequence[Change], starts: Sequence[Sequence[Change]], now: Surroundings, refusal: str = ""
) -> UndoPlan:
    """Plan the rollback to a boundary.

    Parameters
    ----------
    before
        The standing of the files at the boundary.
    steps
        The records of the loops since the boundary.
    starts
        The records of the setup code, for each launch since then.
    now
        The current state of the files.
    refusal
        Why `steps` cannot be undone at all, if so. What the setup code has destroyed is restored even then.
    """
    by_path, is_named = _by_path(steps), now.is_named
    others = (path for path in by_path if not (before.of(path).is_ours or before.of(path).is_shared))
    own = {path for path in others if _is_undoable(path, by_path[path], now)}
    now = now._replace(is_named=lambda path: path in own or is_named(path))
    cached = {one.path: reasons.CACHE for one in steps if one.kind == "cached"}
    history = _History(before, steps, starts, now, is_whole=refusal not in (reasons.DAMAGED, reasons.UNRECORDED))
    paths = {path for one, _ in history.judged if one.kind != "boundary" for path in one.paths}
    at_stake = {path for one, _ in history.judged if history.may_undo(one) for path in one.paths}
    found = history.disturbances(at_stake)
    held = {path for path, standing in history.after.files.items() if standing.writers}
    # A claim, such as a lock, is a more specific reason than DISTURBED, so it replaces that reason.
    claims = now.claims({path for path in at_stake if found.get(path, reasons.DISTURBED) == reasons.DISTURBED}, held)
    # Ignore claims to files that do not exist: restoring a file that the setup code removed harms nobody.
    found |= {path: why for path, why in claims.items() if path in found or now.exists(path)}

    stay = dict.fromkeys(paths, refusal) if refusal else _irreversible_paths(condensed(history.steps), now)
    walk, plan = _walk_back(
        history, found, dict.fromkeys(history.reoccupied, reasons.DISTURBED) | {**claims, **stay}, now
    )
    for path, size in history.appended.items():
        if path in history.outputs and path not in walk.blocked:
            plan.steps = [Change("lift", START, "", path, size=size), *plan.steps, Change("land", START, "", path)]
            walk.block(path, reasons.COMMITTED)

    passing = consistency.passing(history.steps, history.has_outlasted)
    passing = {path for path in passing if not before.of(path).exists}  # else somebody had removed it meanwhile
    passing -= {one.path for one in plan.steps if one.kind == "removed" and one.other}  # the plan restores these
    plan.left = {path: why if path not in passing else "" for path, why in plan.left.items()} | cached
    _account_for_copies(plan, history, now)
    plan.spoiled = {path for path, why in plan.left.items() if _is_spoiled(why, by_path.get(path, ()), now)}
    plan.ahead = {path for path, why in plan.left.items() if _is_ahead(why, by_path.get(path, ()))}
    plan.back = history.restored - walk.blocked.keys()
    plan.of_start = {path for path, one in history.at_failure.items() if one.is_ours and not one.is_changed}
    plan.of_threads, plan.refusal = _of_threads(history.steps, plan.steps), refusal
    plan.facts = _facts(before, history, paths, walk.blocked, now)
    return plan


def _by_path(steps: Sequence[Change]) -> dict[str, list[Change]]:
    found: dict[str, list[Change]] = {}
    for one in steps:
        for path in one.paths if one.kind not in FACTS else ():
            found.setdefault(path, []).append(one)
    return found


def _is_undoable(path: str, records: Sequence[Change], now: Surroundings) -> bool:
    """Return whether the changes to a file are undone although the job does not own it."""
    # A child that had the file open before the boundary has no first record, and may lag behind the steps.
    # Programs share a database, and its writers take turns too quickly for sizes and times to tell them apart.
    return records[0].kind not in _WITHIN_TURN and not now.is_database(consistency.main_file(path))


def _only_append(records: Sequence[Change]) -> bool:
    """Return whether the records of a file show nothing but appends."""
    first, *later = records
    if first.kind == "new" and not any(one.kind in ("new", "wrote") and one.offset for one in records):
        return False  # the repeat writes it whole
    return first.kind in ("new", "open", "size") and all(one.kind in _OF_APPENDS for one in later)


def _is_spoiled(why: str, records: Sequence[Change], now: Surroundings) -> bool:
    """Return whether a file cannot end right, given why it stays, and its records since the boundary."""
    if why in (reasons.SHORTER, reasons.REWOUND):
        return True
    if not records or why in ("", reasons.MISSING, reasons.MARKER, reasons.ELSEWHERE):
        return False
    if not _only_append(records):  # a database shows no more than that it has changed in place
        return why == reasons.LOCKED and consistency.is_companion(records[0].path)
    first, last = records[0], records[-1]
    if any(one.kind == "wrote" for one in records):
        return True
    # Other writers are noticed by counting, so the job has then counted no write of its own.
    end = last.size if last.kind == "left" else 0 if why == reasons.DISTURBED else (now.status(last.path) or (0,))[0]
    return end > first.size


def _is_ahead(why: str, records: Sequence[Change]) -> bool:
    """Return whether the undone steps have changed a file that stays, given why, and its records since the boundary."""
    if why in (reasons.FOREIGN, reasons.CHILD, reasons.LOST):
        return bool(records)
    has_written = any(one.kind == "wrote" and one.phase != COMMIT for one in records)
    return has_written and why not in ("", reasons.MISSING, reasons.MARKER, reasons.ELSEWHERE, reasons.CACHE)


class _History:
    """The records since a boundary, applied in order to the standing of the files.

    Attributes
    ----------
    judged
        Each record with its `Observation`: first those of the steps, then those of the repeated setup code.
    at_failure
        The standing of each file after the steps.
    after
        The standing of each file after the steps and the repeated setup code.
    outputs
        The output files of the steps.
    restored
        All paths for which the changes of the setup code are undone. They include `outputs`.
    reoccupied
        The paths that the steps removed or renamed, and where somebody else has since put another file.
    appended
        The files that the setup code changed and that pending `on_commit` callbacks then appended to, each with its
        size before the callbacks.
    """

    def __init__(
        self,
        before: Ownership,
        steps: Sequence[Change],
        starts: Sequence[Sequence[Change]],
        now: Surroundings,
        *,
        is_whole: bool,
    ) -> None:
        self.before, self.after, self._now = before, before.copy(), now
        self.steps = _effective_records(steps, now)
        self.judged = [(one, self.after.take(one)) for one in self.steps]
        self.outputs = self.after.outputs(now.is_named) | before.outputs(now.is_named)
        of_start = {one.path for one in self.steps if one.kind in FACTS and one.phase == START}
        self.outputs.update(set(now.half_undone) - of_start, now.also_undone)
        for one, seen in self.judged:
            if seen.standing.is_ours and one.phase != START:
                self.outputs.update(one.paths)
        starts = [_effective_records(one, now) for one in starts]
        start = [record for one in starts for record in one]
        half_undone = set(now.half_undone)
        reoccupied = consistency.reoccupied(self.steps, start, now.status) if is_whole else ()
        # A later step may have reused such a path itself. If a rollback was killed while undoing that step, the step's
        # records are gone, and its file would be mistaken for somebody else's.
        self.reoccupied = {path for path in reoccupied if half_undone.isdisjoint(_with_parents(path))}
        for path in list(self.after.files):
            if not is_whole or (half_undone and not half_undone.isdisjoint(_with_parents(path))):
                self.after.forget_state(path)
        self.at_failure = dict(self.after.files)
        self._found_by_start = self.at_failure.keys() & {one.paths[-1] for one in start if one.kind not in MAKES}
        for move in {one.other for one in start if one.kind == "moved"}:
            self._found_by_start |= {path for path in self.at_failure if is_within(path, move)}
        self.appended = _appended_by_calls(start)
        starts = [
            condensed([one._replace(phase=START) if one.path in self.appended else one for one in records])
            for records in starts
        ]
        for records in starts or [[]]:
            self.after.end_launch()
            self.judged += [(one, self.after.take(one, is_copy=now.is_copy)) for one in records]
        self._code = code = RepeatedCode(starts, now.exists, now.entries)
        self.outputs = code.with_other_names(self.outputs)
        put_back = code.with_other_names(code.to_put_back(self.at_failure, is_edited=now.is_edited))
        added = () if now.is_edited else code.added_to_outputs(before.files)
        self.restored = {*self.outputs, *put_back, *(path for path in added if not self.after.of(path).writers)}

    def has_outlasted(self, path: str) -> bool:
        """Return whether a file still existed when the steps ended."""
        # An interrupted rollback may not have restored the file yet.
        is_on_its_way = path in self._now.half_undone and path in self.at_failure
        return is_on_its_way or path in self._found_by_start or self._now.status(path) is not None

    def may_undo(self, record: Change) -> bool:
        """Return whether a record is a candidate for undoing. `_Walk` makes the final decision."""
        if record.phase == START:
            return self._code.is_undone(record, self.outputs, self.restored)
        return record.kind != "boundary"

    def disturbances(self, touched: Collection[str]) -> dict[str, str]:
        """Return the outputs and `touched` files that are not as the job left them, each with the reason.

        `touched` are the paths that the rollback may change. If somebody has added to an output that is not among them,
        no warning is needed, so the reason is empty.
        """
        found, now = {}, self._now
        for path, standing in sorted(self.after.files.items()):
            is_output = standing.is_changed and (standing.is_ours or now.is_named(path))
            if not (path in touched or is_output) or (now.is_moved and path.startswith("/")):
                continue
            if (status := now.status(path)) is None:
                why = reasons.MISSING if standing.exists and not consistency.may_vanish(path) else ""
            else:
                why = standing.disturbance(status[0], None if now.is_copy else status[1])
            if why:
                self.after.disturb(path, why)
                found[path] = why if path in touched or why != reasons.DISTURBED else ""
        return found


def _walk_back(
    history: _History, found: Mapping[str, str], stay: dict[str, str], now: Surroundings
) -> tuple[_Walk, UndoPlan]:
    """Choose the undo operations, and return them as a plan together with the walk that found them.

    If the operations would leave some files in a state that never existed, add those files to `stay` and plan again.

    Parameters
    ----------
    found
        The files that others have changed or claimed, with the reasons.
    stay
        The files for which the changes of the steps must not be undone, with the reasons.
    """
    while True:
        plan = UndoPlan()
        walk = _Walk(now, plan, consistency.with_later_names(stay, history.steps))
        for path, why in found.items():
            walk.block(path, why or reasons.DISTURBED)
            plan.left[path] = why
        backwards = (pair for pair in reversed(history.judged) if history.may_undo(pair[0]))
        undone = [record for record, seen in backwards if walk.undoes(record, seen)][::-1]
        # Condense the steps and the setup code separately. The setup code is then undone completely, so the operations
        # for the steps find the files exactly as the steps left them.
        of_steps = condensed([one for one in undone if one.phase != START])
        of_steps, doubtful = with_markers_judged(
            of_steps, history.steps, history.before.files, now.status, now.was_taken
        )
        plan.left |= dict.fromkeys(filter(now.exists, doubtful), reasons.MARKER)
        of_steps = _with_final_names(of_steps)
        of_start = condensed([one for one in undone if one.phase == START])
        plan.steps = [one for one in reversed([*of_steps, *of_start]) if one.kind not in _PASSIVE]
        more = walk.half_replaced | consistency.parted_companions(plan.left, plan.steps)
        more |= dict.fromkeys(consistency.too_short(plan.steps, now.status, now.half_undone), reasons.SHORTER)
        if more.keys() <= stay.keys():
            return walk, plan
        stay = more | stay


def _account_for_copies(plan: UndoPlan, history: _History, now: Surroundings) -> None:
    """Add to `plan` the unused copies that must be salvaged, and the files that were destroyed without a copy."""
    used = {(one.other, one.at) for one in plan.steps if one.kind in WITH_COPY}
    found: dict[str, tuple[int, int]] = {}
    for one, _ in history.judged:
        if one.phase == START and one.kind in FINDS:
            found.setdefault(one.path, (one.size, one.time))
        is_owed = one.phase == START or (one.kind == "removed" and one.path in history.reoccupied)
        if not (is_owed and one.kind in WITH_COPY and one.offset >= 0):
            continue
        if one.other:
            if (one.other, one.at) not in used:
                plan.unused.append(one)
        elif one.phase == START and one.size and not plan.left.get(one.path):
            # A file with an unchanged size and mtime was only mapped into memory, and has lost nothing.
            is_changed = one.kind == "removed" or found.get(one.path) != now.status(one.path)
            if is_changed and not consistency.may_vanish(one.path):
                plan.left[one.path] = reasons.LOST


class _Walk:
    """Decides for each record, from the newest to the oldest, whether it is undone.

    Attributes
    ----------
    blocked
        The files for which no earlier record may be undone, with the reasons.
    half_replaced
        The paths where the rollback would remove a new file, but could not restore the old file that it replaced.
    """

    def __init__(self, now: Surroundings, plan: UndoPlan, stay: Mapping[str, str]) -> None:
        self._now, self._plan, self._stay = now, plan, stay
        self.blocked: dict[str, str] = {}
        self.half_replaced: dict[str, str] = {}
        self._later: dict[str, tuple[int, int] | None] = {}
        self._moved: dict[str, str] = {}
        self._vacated: set[str] = set()

    def block(self, path: str, why: str) -> None:
        self.blocked.setdefault(path, why)
        self._plan.left.setdefault(path, "")

    def undoes(self, record: Change, seen: Observation) -> bool:
        source = record.paths[-1]
        if seen.disturbance == reasons.MISSING and record.phase == START:
            # The setup code has created the missing file again. Keep the new file, which the program has open.
            self._name(source, reasons.MISSING)
        if why := self._why_not(record, seen):
            self._refuse(record, why)
        elif record.kind == "moved":
            self.blocked |= {rebased(path, *record.paths): reason for path, reason in self.blocked.items()}
            self._plan.left |= {rebased(path, *record.paths): why for path, why in self._plan.left.items() if why}
        else:
            self._vacated.discard(source)
            if record.kind in (*MAKES, "renamed"):
                self._vacated.add(record.path)
        if seen.disturbance:
            self._name(source, seen.disturbance)
        if seen.takes_lost_name:
            self._name(record.path, reasons.MISSING)
        return not why

    def _name(self, path: str, why: str) -> None:
        self.block(path, why)
        if self._plan.left[path] in ("", reasons.FOREIGN) or self._plan.left[path] in reasons.WITHOUT_WAY_BACK:
            self._plan.left[path] = why

    def _refuse(self, record: Change, why: str) -> None:
        for path in record.paths:
            self.block(path, why)
            has_stayed = record.kind in FACTS and why != reasons.COMMITTED and self._now.status(path) is not None
            if has_stayed or (record.phase != COMMIT and self._has_effect(record)):
                self._plan.left[path] = self._plan.left[path] or why
        if record.phase == COMMIT and record.kind in FINDS:
            self._later[record.path] = record.size, record.time
        if record.kind in ("moved", "exchanged", "unrecorded") and record.path:
            self._moved |= dict.fromkeys(record.paths, why)
        if record.kind in ("removed", "renamed") and record.phase != COMMIT and record.paths[-1] in self._vacated:
            self.half_replaced[record.paths[-1]] = why

    def _why_not(self, record: Change, seen: Observation) -> str:
        for path in record.paths:
            within = (why for moved, why in self._moved.items() if is_within(path, moved))
            if why := self.blocked.get(path) or next(within, ""):
                return why
        if record.phase == COMMIT:
            return (record.kind in FACTS and record.other) or reasons.COMMITTED
        if record.kind in _PASSIVE:
            return ""
        if record.kind == "exchanged":
            return reasons.EXCHANGED
        if record.phase == START:
            return _why_lost(record, self._now)
        if self._now.is_moved and record.path.startswith("/"):
            return reasons.ELSEWHERE
        return self._why_not_ours(record, seen) or next(filter(None, map(self._stay.get, record.paths)), "")

    def _why_not_ours(self, record: Change, seen: Observation) -> str:
        source, standing = record.paths[-1], seen.standing
        if standing.is_ours or self._now.is_named(source) or record.kind in ("unrecorded", "rmdir"):
            return ""
        if record.kind in _NAME_CHANGES and record.phase == LOOP:
            return ""
        if standing.is_shared:
            return standing.why_shared or reasons.DISTURBED
        return reasons.CHILD if standing.is_of_child or record.phase == CHILD else reasons.FOREIGN

    def _has_effect(self, record: Change) -> bool:
        """Return whether a record changed a file. Opening alone does not, as when a database is only queried."""
        if record.kind not in ("open", "size"):
            return record.kind not in (*_PASSIVE, "bytes", "mkdir", "rmdir")
        later = self._later.get(record.path) or self._now.status(record.path)
        return later is None or later[0] != record.size or (later[1] != record.time and not self._now.is_copy)


def _effective_records(records: Sequence[Change], now: Surroundings) -> list[Change]:
    """Return `records` without writes to caches, and without renames that a process announced but died before doing."""
    last = {one.process: one for one in records}
    renames = (one for one in last.values() if one.kind == "renamed")
    announced = {one for one in renames if now.status(one.other) == (one.size, one.time)}
    return [one for one in records if one.kind != "cached" and one not in announced]


def _with_parents(path: str) -> list[str]:
    return [path, *map(str, PurePosixPath(path).parents)]


def _earlier_names(paths: set[str], steps: Sequence[Change]) -> set[str]:
    """Return `paths`, together with the names that they had before `steps` renamed their directories."""
    names = set(paths)
    for one in reversed(steps):
        if one.kind == "moved":
            names |= {rebased(path, one.path, one.other) for path in names}
    return names


def _appended_by_calls(start: Sequence[Change]) -> dict[str, int]:
    """Return the files that the setup code changed and that `on_commit` callbacks then only appended to.

    Each file maps to its size before the callbacks.
    """
    sizes: dict[str, int] = {}
    changed, others = set[str](), set[str]()
    for one in start:
        if one.kind in NOTES:
            continue
        if one.phase == START:
            (others if one.path in sizes else changed).add(one.path)
        elif one.kind in ("open", "size") and one.path in changed:
            sizes.setdefault(one.path, one.size)
        else:
            others.add(one.path)
    return {path: size for path, size in sizes.items() if path not in others}


def _why_lost(record: Change, now: Surroundings) -> str:
    """Return why the journal lacks the means to undo `record`, or an empty string if it has them."""
    if record.kind == "unrecorded":
        return reasons.UNRECORDED
    if record.kind == "exchanged":
        return reasons.EXCHANGED
    if record.kind not in WITH_COPY or record.phase == COMMIT or record.offset < 0 or now.is_kept(record.other):
        return ""
    if record.at == NOT_NEEDED:
        return reasons.CHILD if record.phase == CHILD else reasons.FOREIGN
    return reasons.LOST


def _irreversible_paths(records: Iterable[Change], now: Surroundings) -> dict[str, str]:
    """Return the paths that cannot be rolled back completely, with the reasons.

    These files are left alone, because a partial rollback would produce content that never existed.
    """
    return {path: why for one in records if (why := _why_lost(one, now)) for path in one.paths}


def _with_final_names(records: Sequence[Change]) -> list[Change]:
    """Set `other` to the file's final name in each record that creates a file, if that file was completed.

    A file counts as complete if it was closed or renamed.
    """
    origins: dict[str, int] = {}
    writers: dict[int, int] = {}
    for at, one in enumerate(records):
        if one.kind in MAKES:
            origins.setdefault(one.path, at)
        if one.kind in ("renamed", "moved"):
            origins = {rebased(path, one.other, one.path): origin for path, origin in origins.items()}
            writers.pop(origins.get(one.path, -1), None)  # programs rename a file once it is complete
        elif one.kind == "removed":
            origins.pop(one.path, None)
        elif one.path in origins and one.kind in ("new", "open", "rewrite", "left"):
            writers[origins[one.path]] = writers.get(origins[one.path], 0) + (-1 if one.kind == "left" else 1)
    names = {origin: path for path, origin in origins.items() if writers.get(origin, 0) <= 0}
    return [one._replace(other=names[at]) if at in names else one for at, one in enumerate(records)]


def _of_threads(records: Sequence[Change], undone: Sequence[Change]) -> set[str]:
    """Return the files that lose data of a background thread for which no adapter waited at the boundary."""
    written = {one.path for one in records if one.kind == "wrote" and one.at and one.phase == LOOP}
    drained = {one.path for one in records if one.kind == "drained"}
    cut = {one.path for one in undone if one.kind in ("open", "size") and one.offset >= 0 and one.phase == LOOP}
    unfinished = {one.path for one in undone if one.kind == "new" and not one.other}
    return (written & (cut | unfinished)) - drained


def _facts(
    before: Ownership, history: _History, paths: set[str], blocked: Mapping[str, str], now: Surroundings
) -> list[Change]:
    """Return the ownership records that describe the files after the rollback."""
    facts, outputs = [], history.outputs
    of_steps = {path for one in history.steps for path in one.paths}
    earlier = before.files.keys() if now.is_copy else before.files.keys() & _earlier_names(paths, history.steps)
    for path in sorted(paths | earlier | set(blocked)):
        if why := blocked.get(path, ""):
            standing = history.at_failure.get(path) or history.after.files.get(path) or before.of(path)
            if why in (reasons.DISTURBED, reasons.OTHER_JOB):
                standing = standing.disturbed(reasons.DISTURBED, 0, 0)
        else:
            standing = history.after.of(path) if path in paths and path not in history.restored else before.of(path)
        phase = COMMIT if why else LOOP if path in outputs else START
        if standing.is_ours:
            facts.append(Change("ours", phase, "", path, why))
        elif standing.is_shared:
            facts.append(Change("shared", phase, "", path, why or standing.why_shared))
        elif not why and path in history.restored and path not in outputs and path not in of_steps:
            # The file is merely restored, so its earlier standing still holds, such as that a child created it.
            continue
        # The COMMIT phase is never undone, so a change that stays now also survives a rollback to an earlier boundary.
        elif why or path in before.files:
            facts.append(Change("gone", COMMIT if why else LOOP, "", path, why))
    return facts
