"""Bring the files back to the point from which the tasks continue. All ranks do this together, after each restore.

The ranks take four steps, and wait for each other in between:

1. They flush what the program has buffered. If no task has written a file, that is all.
2. Each task turns its records into a `FileClaim` on each of its files.
3. The rank of a file's first writer puts back what setup code has emptied, and finds out whether one length suits all
   claims. If none does, the tasks repeat the ``on_commit`` calls since their snapshots, and claim again.
4. That rank cuts the file. If any file cannot be brought back, none is cut.
"""

from __future__ import annotations

import os
import shutil
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from dataclasses import field
from pathlib import Path
from typing import Any

from taskgraph.core.system.file_clock import wait_until_distinct
from taskgraph.core.system.fingerprints import Stamp, stamp_of
from taskgraph.core.system.invocation import shown
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import TaskId
from taskgraph.state.outputs.emptied import Emptied, size_of
from taskgraph.state.outputs.locks import opened
from taskgraph.state.outputs.marks import (
    CALLS,
    MISSING,
    NONE,
    FileClaim,
    FileMark,
    FileRecord,
    Turns,
    is_undone,
    kept_length,
    length_after_rollback,
    with_turn,
)
from taskgraph.state.outputs.scope import OutputScope
from taskgraph.state.outputs.stash import Stash
from taskgraph.state.outputs.task_outputs import TaskOutputs, checksum_of
from taskgraph.state.outputs.watch import AFRESH, REOPEN, Undone, doubled
from taskgraph.state.registry.gaps import Gap

Gather = Callable[[Any], list[Any]]
"""Takes a value that JSON can hold on each rank, and returns those of all ranks."""

_NO_LENGTH = "written by several tasks or programs, so the work that is repeated cannot be cut off"
_SEPARATE = f"Give each task and each job a file of its own. {AFRESH}"


@dataclass(slots=True)
class RestoredTask:
    """A task that has just been restored.

    Attributes
    ----------
    at
        The turns with which it continues.
    rewind
        Makes it repeat all calls that its snapshot has, and returns the turn of the first.
    marks
        The mark at `at` of each file that is brought back. None: there is no such mark.
    """

    outputs: TaskOutputs
    records: dict[str, FileRecord]
    at: Turns
    rewind: Callable[[], int]
    marks: dict[str, FileMark | None] = field(default_factory=dict)

    def find_marks(self) -> None:
        """Set `marks`. A file that undone turns have emptied has none, since the repeat empties it too."""
        saved, self.marks = self.outputs.saved, {}
        for name in saved.keys() - self.records.keys():
            self.marks[name] = saved[name]
        for name, record in self.records.items():
            if record.is_kept:
                mark = record.mark_at(self.at, saved.get(name), self.outputs.saved_at)
                if (mark and mark.end == MISSING) or not is_undone(record.replaced, self.at):
                    self.marks[name] = mark

    def claim(self, name: str) -> FileClaim | None:
        """Return the claim on a file, without its content."""
        if (mark := self.marks[name]) is None:
            return None
        if (record := self.records.get(name)) is None:
            return FileClaim(mark._replace(content=None), is_counted=False)
        is_state = record.now.content is not None
        undone = 0 if is_state else max(record.now.written - mark.written, 0)
        is_open = record.is_open or (is_state and mark.content is None)
        return FileClaim(mark._replace(content=None), undone, is_open, record.is_positioned or is_state)

    def repeat_calls(self) -> None:
        """Go back to the calls of the snapshot, if later ones have written files."""
        made = [one for one in self.records.values() if (one.is_kept and one.now.last[CALLS] >= 0) or one.rewound >= 0]
        if made and (first := self.rewind()) < self.at[CALLS]:
            for record in made:
                record.rewound = max(record.rewound, self.at[CALLS])
            self.at = with_turn(self.at, CALLS, first)


class _Cut(NamedTuple):
    length: int
    content: bytes | None = None


class Rollback:
    """One rank's part in a rollback.

    Parameters
    ----------
    grown
        For each file that setup code has appended to, the size that it had before.
    held
        See `ProgramOutputs.held`.
    verifies
        Whether to read all bytes that are kept.
    is_rerun
        Whether the job had finished, and runs again only because it was not saved.

    Attributes
    ----------
    gaps
        The files that cannot be brought back, on all ranks.
    paths
        The files that are brought back.
    undone
        See `OutputWatch.undone`.
    leftovers
        See `Leftovers`.
    """

    def __init__(
        self,
        tasks: Sequence[RestoredTask],
        gather: Gather,
        scope: OutputScope,
        stash: Stash,
        grown: Mapping[str, int],
        held: Mapping[str, bool],
        *,
        verifies: bool,
        is_rerun: bool,
    ) -> None:
        self._tasks, self._gather, self._scope, self._stash = (
            {one.outputs.id: one for one in tasks},
            gather,
            scope,
            stash,
        )
        self._grown, self._verifies, self._is_rerun, self._emptied = grown, verifies, is_rerun, Emptied(scope)
        self.gaps: list[Gap] = []
        self.paths: set[str] = set()
        self.undone: dict[str, Undone] = {}
        self.leftovers: dict[str, Stamp | None] = {}
        self._cuts: dict[str, _Cut] = {}
        self._held, self._emptied_and_held = held, list[Gap]()

    def plan(self) -> None:
        """Take the steps 2 and 3."""
        self.put_back(also_kept=False)
        for task in self._tasks.values():
            if any(record.rewound >= task.at[CALLS] for record in task.records.values()):
                task.repeat_calls()
        self._plan()
        if any(gap.why == _NO_LENGTH for gap in self.gaps):
            for task in self._tasks.values():
                task.repeat_calls()
            self._plan()

    def _plan(self) -> None:
        for task in self._tasks.values():
            task.find_marks()
        own = [(name, task, one.claim(name)) for task, one in self._tasks.items() for name in one.marks]
        claims = defaultdict[str, dict[TaskId, FileClaim | None]](dict)
        for name, task, fields in (one for some in self._gather(own) for one in some):
            claims[name][task] = fields and FileClaim(FileMark(*fields[0]), *fields[1:])
        self.paths, self._cuts = set(map(self._scope.path_of, claims)), {}
        gaps = [*self._emptied_and_held, *self._doubled()]
        for name in [name for name, of_tasks in claims.items() if min(of_tasks) in self._tasks]:
            path = self._scope.path_of(name)
            try:
                gap = self._plan_file(path, claims[name], self._tasks[min(claims[name])].marks[name])
            except OSError as error:
                gap = Gap(
                    shown(path), f"an output that cannot be rolled back ({error})", "Remove the cause, and resume"
                )
            # Each host may have a temporary file of its own.
            if gap and not (self._scope.is_temporary(path) and (gap.why == _NO_LENGTH or size_of(path) < 0)):
                gaps.append(gap)
        self.gaps = [Gap(*gap) for some in self._gather(gaps) for gap in some]

    def _doubled(self) -> list[Gap]:
        records = ((task, name, one) for task in self._tasks.values() for name, one in task.records.items())
        found = ((name, one.why) for task, name, one in records if is_undone(one.doubled, task.at))
        return [doubled(self._scope.path_of(name), why) for name, why in found]

    def resized(self) -> dict[str, int]:
        """Return `OutputWatch.resized`."""
        records = ((task, name, one.resized) for task in self._tasks.values() for name, one in task.records.items())
        return {self._scope.path_of(name): epoch for task, name, (epoch, turns) in records if is_undone(turns, task.at)}

    def _plan_file(self, path: str, of_tasks: Mapping[TaskId, FileClaim | None], own: FileMark | None) -> Gap | None:
        if own is None or len(claims := [one for one in of_tasks.values() if one is not None]) < len(of_tasks):
            return Gap(shown(path), _NO_LENGTH, _SEPARATE)
        if own.content is not None:
            self._cuts[path] = _Cut(0, own.content)
            return Gap(shown(path), _NO_LENGTH, _SEPARATE) if len(claims) > 1 else None
        copies = self._emptied.copies(path)
        whole = [
            one for one in (path, *map(str, copies)) if _has_kept_bytes(one, claims, self._verifies or bool(copies))
        ]
        if not whole:
            state = "shorter than" if size_of(path) < kept_length(claims) else "not"
            return Gap(shown(path), f"{state} what the job had written so far", "Put the file back as it was")
        if (best := max(whole, key=size_of)) != path:
            self._put_back(path, Path(best))
        size = size_of(path) if best != path else min(size_of(path), self._grown.get(path, size_of(path)))
        if (length := length_after_rollback(claims, size)) is None and self._is_rerun:
            self._emptied.keep(path)  # the later job that has appended the rest takes it back
            length = kept_length(claims)
        if length is not None:
            self._cuts[path] = _Cut(length)
            return None
        if all(claim.is_counted for claim in claims):
            return Gap(shown(path), _NO_LENGTH, _SEPARATE)
        remedy = f"If the rest is work that the job repeats, run 'truncate -s {kept_length(claims)}' on it"
        return Gap(shown(path), "longer than in the snapshot, and the job's records of it are lost", remedy)

    def put_back(self, *, also_kept: bool) -> None:
        """Give the files that setup code has emptied their oldest content back. Those with marks can be verified."""
        for task in self._tasks.values():
            names = [name for name, record in task.records.items() if also_kept or not record.is_kept]
            for name in self._emptied.among(names):
                copy = self._emptied.copies(path := self._scope.path_of(name))[0]
                if path not in self._held:
                    self._put_back(path, copy)
                elif self._held[path] and (also_kept or not is_undone(task.records[name].now.last, task.at)):
                    os.remove(path)  # the library would write its own idea of the file over the old content
                    shutil.copy2(copy, path)
                    why = "emptied again and kept open by init or the driver. It has its old content back"
                    self._emptied_and_held.append(Gap(shown(path), why, f"{REOPEN}. {AFRESH}"))

    def _put_back(self, path: str, copy: Path) -> None:
        if size_of(path) > 0 and not copy.samefile(path):
            self._stash.keep(Path(path), 0, size_of(path))
        self._emptied.put_back(path, copy)

    def carry_out(self) -> None:
        """Take step 4, and let the tasks go on with their records."""
        for path, cut in self._cuts.items():
            self._cut(path, cut)
        undone = [one for task in self._tasks.values() for one in self._undone(task)]
        wait_until_distinct(stamp.modified for _, stamp, _ in undone if stamp)
        for path, stamp, existed in (one for some in self._gather(undone) for one in some):
            self.undone[path] = Undone(stamp and Stamp(*stamp), existed)
        records = ((name, one, task) for task in self._tasks.values() for name, one in task.records.items())
        made = {self._scope.path_of(name) for name, one, task in records if _is_made_later(one, task.at)}
        self.leftovers = {path: stamp for path, stamp, _ in undone if path in made}
        failed = {gap.subject for gap in self.gaps}
        for task in self._tasks.values():
            for name in (names := [*{*task.records, *task.marks}]):
                self._go_back(task, name, has_failed=shown(self._scope.path_of(name)) in failed)
            if names:
                task.outputs.adopt(task.records)
            for name in [] if self._is_rerun or failed else self._emptied.among(names):
                self._emptied.drop(self._scope.path_of(name))

    def _cut(self, path: str, cut: _Cut) -> None:
        size, length = size_of(path), cut.length
        if cut.content is not None and (size != len(cut.content) or Path(path).read_bytes() != cut.content):
            if size > 0:
                self._stash.keep(Path(path), 0, size)
            Path(path).write_bytes(cut.content)
        elif cut.content is None and size > length:
            self._stash.keep(Path(path), max(length, 0), size)
            if length == MISSING:
                os.remove(path)
                return
            with opened(path, writes=True) as file:
                file.truncate(length)

    def _undone(self, task: RestoredTask) -> list[tuple[str, Stamp | None, bool]]:
        names = (name for name in task.records.keys() - task.marks.keys())
        records = ((self._scope.path_of(name), task.records[name]) for name in names)
        return [
            (path, stamp_of(path), is_undone(one.replaced, task.at))
            for path, one in records
            if is_undone(one.replaced, task.at) or _is_made_later(one, task.at)
        ]

    def _go_back(self, task: RestoredTask, name: str, *, has_failed: bool) -> None:
        record, mark = task.records.get(name), task.marks.get(name)
        if has_failed:
            task.records.pop(name, None)
        elif mark is not None:
            record = task.records[name] = record or FileRecord(mark, is_kept=True)
            size = size_of(self._scope.path_of(name))
            # What others have appended so far stays, whatever the task appends later.
            record.go_back(mark if mark.content is not None else mark._replace(end=size), task.at)
            if size == MISSING:
                record.is_kept, record.replaced, record.earlier = False, NONE, {"first": record.earlier["restore"]}
        elif record is not None and is_undone(record.now.last, task.at):
            record.is_kept = False
            record.go_back(FileMark(0, last=NONE), task.at)
            del record.earlier["restore"]


def _is_made_later(record: FileRecord, at: Turns) -> bool:
    following = record.earlier["first"][1] if "first" in record.earlier else NONE
    return all(turn <= first for turn, first in zip(at, following, strict=True))


def _has_kept_bytes(path: str, claims: Sequence[FileClaim], verifies: bool) -> bool:
    marks = [claim.mark for claim in claims if claim.mark.written or claim.mark.end <= kept_length(claims)]
    if size_of(path) < kept_length(claims):
        return False
    return not verifies or all(
        mark.start == mark.stop or checksum_of(path, mark.start, mark.stop) == mark.checksum for mark in marks
    )
