"""A job's journal as a whole: trim it while the job runs, and use it to roll the files back after a failure.

The journal is a directory. All ranks write logs and copies into it (`logs.py`), and one elected rank, the leader, trims
it and carries out rollbacks. `plan.py` decides what a rollback undoes, and `undo.py` does each undo step. This module
connects them to the disk, in such a way that a rollback may be killed at any point: the plan is stored in the file
``plan`` before the logs that it replaces are deleted, and the next rollback finishes it.

A plan also has *facts*: records that say who owns each file after the rollback. They become the first records of the
segment from which the job continues.

The setup code runs before the job's name is known, so it cannot write to the journal. Each launch records it in a start
directory, ``start-*``, beside the journal. Arguments named `start` or `starts` are such directories, or their records.
"""

from __future__ import annotations

import errno
import json
import os
import secrets
import shutil
import stat
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from functools import partial
from itertools import groupby
from pathlib import Path

from taskgraph import trace
from taskgraph.data_classes import NamedTuple
from taskgraph.loops.outputs import consistency, reasons
from taskgraph.loops.outputs.claims import claims
from taskgraph.loops.outputs.compaction import condensed, merged
from taskgraph.loops.outputs.lineage import Lineage
from taskgraph.loops.outputs.logs import ChangeLogs, LogSpan
from taskgraph.loops.outputs.ownership import Ownership
from taskgraph.loops.outputs.plan import Surroundings, UndoPlan, plan_undo
from taskgraph.loops.outputs.previous_run import PreviousRun
from taskgraph.loops.outputs.put_back import TakenFiles
from taskgraph.loops.outputs.records import (
    FACTS,
    LOOP,
    MAKES,
    START,
    WITH_COPY,
    Change,
    DamagedJournal,
    born_of,
    decode,
    encode,
)
from taskgraph.loops.outputs.salvage import Salvage
from taskgraph.loops.outputs.undo import StepRefused, Undoer
from taskgraph.state.outputs.locks import opened
from taskgraph.state.outputs.scope import HOME
from taskgraph.state.outputs.stash import Stash

_OF_SQLITE = b"SQLite format 3\0"
NO_ROOM = errno.ENOSPC, errno.EDQUOT
_TAKES_OVER = (*MAKES, "rewrite", "mkdir", "removed", "rmdir", "renamed", "moved")


class Destination(NamedTuple):
    """The boundary to which the files are rolled back.

    Attributes
    ----------
    segment
        The segment that begins at the boundary.
    launch, stamp
        The id of the launch that took the boundary's snapshot, and its timestamp. Each is 0 if it is not known.
    is_moved
        Whether the working directory has changed since the boundary.
    names
        Some of the files that the job had written by then. The warning lists them if the journal is damaged.
    is_edited
        Whether the program has changed since the boundary.
    """

    segment: int
    launch: int = 0
    stamp: int = 0
    is_moved: bool = False
    names: tuple[str, ...] = ()
    is_edited: bool = False


class FileJournal:
    """The journal of a job, at ``root/HOME/script/JOB.LAUNCH-COMMAND-BORN``."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.root = directory, directory.parents[2]
        job, _, token = directory.name.rpartition(".")
        self.logs = ChangeLogs(directory)
        self.stash = Stash(self.root / HOME / "undone" / f"{job}.{token.partition('-')[0]}", self.root)
        self.previous = PreviousRun(self.root / HOME / "previous" / job, self.root)
        self.taken = TakenFiles(self.logs, self.root)
        self.salvage = Salvage(directory, self.stash, self.root)
        self.lineage = Lineage(self.logs)

    def elect(self, launch: int) -> bool:
        """Elect the journal's leader: return True in exactly one of the processes of `launch` that call this.

        If the working directory is on local disks, each host has its own journal, and thus its own leader. The winner
        also removes the markers of earlier launches.
        """
        try:
            (self.directory / f"leader.{launch:x}").mkdir()
        except OSError:
            return False
        for earlier in (*self.directory.glob("leader.*"), *self.directory.glob("early.*")):
            if earlier.name != f"leader.{launch:x}":
                shutil.rmtree(earlier, ignore_errors=True)
        with suppress(OSError):
            (self.directory / "finished").unlink(missing_ok=True)
            if not (self.directory / "born").exists():
                self._note_birth()
            if not (ignore := self.root / HOME / ".gitignore").exists():  # so `git clean` leaves the journal
                ignore.write_text("*\n")
        return True

    def begin(self, segment: int, previous: int, process: int) -> list[str]:
        """Begin the log of `segment` with a link to the segment `previous`, if that has any records.

        The link lets a rollback detect missing logs. Return a sample of the paths that the rank with the id `process`
        has changed in `previous`, for `Destination.names`.
        """
        names = f"{previous}.log", f"{previous}.{process:x}.{process:x}.log"
        heads = []
        for name in names:
            with suppress(FileNotFoundError), (self.directory / name).open("rb") as log:
                heads.append(log.read(1 << 12))
        self.logs.append(segment, [Change("boundary", LOOP, "", "", offset=previous)] if heads else [])
        records = (record for head in heads for record in decode(head, is_strict=False))
        return [one.path for one in records if one.path and one.kind != "cached" and one.phase != START]

    def pin(self, paths: Collection[str]) -> None:
        """Make the next rollback restore `paths` in place, keeping their inodes, since they cannot be closed."""
        for path in paths:
            with suppress(OSError):
                (self.directory / f"pin.{secrets.token_hex(8)}").symlink_to(path)

    def note_committed(self, path: str) -> None:
        """Record that a call of `on_commit` writes the temporary file `path`, so that no resume rolls it back."""
        with suppress(OSError):
            self.logs.make_directory()
            with (self.directory / "committed").open("ab") as file:
                file.write(os.fsencode(f"{path}\0"))

    def committed(self) -> list[str]:
        """Return the paths that `note_committed` has recorded."""
        with suppress(OSError):
            return os.fsdecode((self.directory / "committed").read_bytes()).split("\0")[:-1]
        return []

    def note_loss(self, own: Iterable[str]) -> None:
        """Record that the journal was missing at this resume.

        `own` are the files that the calling rank knows from its snapshot to be outputs. The rollback undoes the setup
        code's changes to them, although no log shows that they are outputs.
        """
        with suppress(OSError):
            self.logs.make_directory()
            paths = [path.removeprefix(f"{self.root}/") for path in own]
            self.logs.replace(f"lost.{secrets.token_hex(8)}", json.dumps(paths).encode())

    @property
    def was_lost(self) -> bool:
        """Whether the journal was missing at this resume, so that only the setup code can be undone, and no steps."""
        return any(self.directory.glob("lost.*"))

    def newest(self) -> int | None:
        """Return the newest boundary in the journal, or None if it has no logs. No snapshot can be newer."""
        return max((one.first for one in self.logs.spans()), default=None)

    def known_paths(self) -> set[str]:
        """Return all files and directories that the job is known to have changed. This only reads the journal."""
        ownership = self.logs.ownership(self.logs.spans(), is_strict=False)
        paths = {*ownership.files, *ownership.first}
        with suppress(DamagedJournal):
            _, pending = self._read_plan()
            paths.update(path for one in (*pending.steps, *pending.facts) for path in one.paths)
        return paths

    def outputs(self, is_named: Callable[[str], bool]) -> dict[str, bool]:
        """Return the paths of the outputs, and whether a call of `on_commit` has written each."""
        ownership = self.logs.ownership(self.logs.spans())
        return {str(self.root / path): ownership.of(path).is_committed for path in ownership.outputs(is_named)}

    # ---- trimming ----

    def trim(self, needed: Collection[int], recent: int, limit: int) -> None:
        """Delete and merge old segments, keeping only what a rollback may still need.

        Parameters
        ----------
        needed
            The boundaries of checkpoints. Segments before the oldest are deleted, and the segments between two of them
            are merged into one log.
        recent
            The oldest boundary that may have a snapshot in memory. Segments from there on are not merged or deleted.
        limit
            The most bytes of copies to keep.
        """
        if (awaited := self.taken.first_segment()) is not None:
            needed = {*needed, awaited}
        spans = [one for one in self.logs.spans() if one.last < recent]
        self.keep_previous(spans, limit)
        oldest = min([*needed, recent])
        expired = [one for one in spans if one.last < oldest]
        ownership = self.logs.ownership(expired)
        if expired:
            self.logs.replace("owners", json.dumps([expired[-1].last + 1, ownership.files, ownership.first]).encode())
            self.logs.remove(expired[0].first, expired[-1].last)
        groups = groupby(spans[len(expired) :], lambda one: sum(at <= one.first for at in needed))
        self._merge([list(group) for _, group in groups], ownership)
        self._drop_copies(limit)

    def _merge(self, groups: list[list[LogSpan]], ownership: Ownership) -> None:
        """Merge each group of spans into one log. `ownership` is the state before the first group, and is updated."""
        while groups and len(groups[-1]) == 1:
            groups.pop()
        for group in groups:
            # Merging drops the sizes and modification times that reveal another writer. So detect such writers now, and
            # insert an explicit "disturbed" record for each.
            records = []
            for record in self.logs.read(group):
                if ownership.take(record).disturbance == reasons.DISTURBED and record.kind != "disturbed":
                    records.append(record._replace(kind="disturbed", path=record.paths[-1], other=""))
                records.append(record)
            if len(group) > 1:
                records, name = merged(records), f"{group[0].first}-{group[-1].last}.log"
                self.logs.replace(name, encode(records))
                self.logs.remove(group[0].first, group[-1].last, {name, *(one.other for one in records)})

    def _drop_copies(self, limit: int) -> None:
        """Delete the oldest copies until the rest fit into `limit` bytes, and into half of the space available.

        The available space is the free space plus what the copies occupy. The files saved from the previous run count
        towards the limit, and are deleted first.
        """
        sizes = []
        for _, copy in reversed(self.logs.copies()):
            with suppress(FileNotFoundError):  # a rank has deleted it because the disk was full
                sizes.append((copy.path, copy.stat(follow_symlinks=False).st_size))
        own, previous = sum(size for _, size in sizes), self.previous.size()
        limit = min(limit, (own + previous + self._free_bytes()) // 2)
        if own + previous > limit:
            self.previous.drop()
        for path, size in sizes:
            if (limit := limit - size) < 0:
                Path(path).unlink(missing_ok=True)

    def _free_bytes(self) -> int:
        disk = shutil.disk_usage(self.root)
        return disk.free if disk.total else 1 << 62  # some file systems report nothing

    def keep_previous(self, spans: Sequence[LogSpan], limit: int, logs: ChangeLogs | None = None) -> None:
        """Save the files of an earlier, finished run that were overwritten or removed in `spans`.

        `logs` is the directory that contains `spans`: a start directory, or by default the journal itself.
        """
        if self.previous.directory.exists():
            records = (logs or self.logs).read(spans, is_strict=False, locates=True)
            room = min(limit, self._free_bytes()) // 2  # leave half for the copies that a rollback needs
            self.previous.keep(records, self.directory.parent, born_of(self.directory.name), room)

    # ---- undoing ----

    def roll_back(
        self,
        to: Destination,
        starts: Sequence[Path],
        is_named: Callable[[str], bool],
        launch: int | None,
        review: Callable[[UndoPlan], None] = lambda plan: None,
    ) -> UndoPlan:
        """Roll the files back to a boundary, and undo what rerun setup code has done to the outputs since.

        Parameters
        ----------
        to
            The boundary.
        starts
            The start directories of the launches whose setup code has run since the failure, oldest first.
        is_named
            Returns whether the option ``outputs=`` lists a path.
        launch
            The id of the launch that resumes. None requests an *early* rollback, for `taskgraph.resuming`, while the
            setup code is still running. An early rollback undoes only the loop's steps. It does nothing at all if the
            setup code has already touched one of their files, or if some file could not be rolled back.
        review
            Gets the plan before any file is changed, and may raise an exception to refuse it.

        Returns
        -------
        UndoPlan
            The plan that was carried out.

        Raises
        ------
        DamagedJournal
            The plan of an interrupted rollback cannot be read. Nothing was changed.
        """
        pending, is_early = self._pending(), launch is None
        spans = self.logs.spans()
        later = [one for one in spans if one.last >= to.segment]
        refusal, amiss = self._why_no_rollback(to, spans, is_early=is_early)
        steps = self.logs.read(later, is_strict=False, locates=True)
        start = [ChangeLogs(one).read_start() for one in starts]
        first = self.logs.read([one for one in later if one.first == to.segment], is_strict=False)
        facts = [*(one for one in first if one.kind in FACTS), *pending.facts]
        before = self.logs.ownership(spans[: len(spans) - len(later)], facts, is_strict=False)
        half_undone = {path for one in (*pending.steps, *pending.facts) for path in one.paths}
        others = partial(claims, self.directory, to.stamp)
        lost = [] if is_early else list(self.directory.glob("lost.*"))
        now = self._surroundings(is_named)._replace(
            is_copy=self._is_copy(),
            is_moved=to.is_moved,
            half_undone=half_undone,
            claims=others,
            also_undone={path for one in lost for path in json.loads(one.read_bytes())},
            is_edited=to.is_edited,
        )
        plan = plan_undo(before, [*steps, *pending.facts], [] if is_early else start, now, refusal)
        plan.left |= {path: refusal for path in amiss if not plan.left.get(path)}
        plan.spoiled.update(amiss if refusal == reasons.REWOUND else ())
        if is_early and not _is_safe_early(plan, half_undone, start):
            return UndoPlan()
        review(plan)
        self._join(plan, pending)
        self.lineage.note(to.segment, launch or 0, _changed_files([*steps, *pending.steps]))
        consumed = [self.directory / name for one in later for name in one.names]
        consumed += [log for one in starts if not is_early for log in one.glob("*.log")]
        names = [os.path.relpath(one, self.directory) for one in consumed]
        self._carry_out(plan, to.segment, names, keeps_all=bool(pending.steps) or sum(map(bool, start)) > 1)
        self._replace_undone_logs(min([to.segment, *(one.first for one in later)]), to.segment, plan)
        for one in () if is_early else starts:
            shutil.rmtree(one, ignore_errors=True)
        for one in lost:
            one.unlink()
        return plan

    def _surroundings(self, is_named: Callable[[str], bool]) -> Surroundings:
        def entries(directory: str) -> Iterator[tuple[str, bool]]:
            with suppress(OSError), os.scandir(self.root / directory) as found:
                yield from ((one.name, one.is_dir(follow_symlinks=False)) for one in found)

        return Surroundings(
            status=self._status,
            exists=lambda path: os.path.lexists(self.root / path),
            entries=entries,
            is_named=is_named,
            is_kept=self._is_kept,
            was_taken=lambda path: self.stash.has_file(self.root / path),
            is_database=self._is_database,
        )

    def _is_database(self, path: str) -> bool:
        with suppress(OSError):
            if (self.root / path).is_file():
                with opened(self.root / path) as file:
                    return file.read(len(_OF_SQLITE)) == _OF_SQLITE
        return False

    def _why_no_rollback(
        self, to: Destination, spans: Sequence[LogSpan], *, is_early: bool
    ) -> tuple[str, Collection[str]]:
        """Return why the journal cannot roll the loop's steps back to `to`, or an empty string if it can.

        The second result lists files to warn about in that case, because the logs after the boundary may not name them.
        """
        if not is_early and (branch := self.lineage.branch_before(to.segment, to.launch)) is not None:
            since = self.logs.read((one for one in spans if one.last >= branch.segment), is_strict=False)
            return reasons.REWOUND, {*branch.undone, *_changed_files(since)}
        try:
            trimmed, owners = self.logs.owners()
            records = self.logs.read(spans)
        except DamagedJournal:
            return reasons.DAMAGED, [*to.names, *self._changed_since(0, self.logs.ownership(spans, is_strict=False))]
        if to.segment < trimmed or any(one.first < to.segment <= one.last for one in spans):
            return reasons.BEYOND, self._changed_since(to.stamp, owners)
        links = [one.offset for one in records if one.kind == "boundary" and one.offset >= max(trimmed, to.segment)]
        is_broken = not all(any(one.first <= link <= one.last for one in spans) for link in links)
        has_hole = any(f"{one.first}.0.unrecorded" in one.names for one in spans if one.first >= to.segment)
        if is_broken or has_hole or (self.directory / "incomplete").exists():
            why = reasons.DAMAGED if is_broken else reasons.UNRECORDED
            return why, self._changed_since(0, self.logs.ownership(spans))
        return "", ()

    def _changed_since(self, stamp: int, ownership: Ownership) -> list[str]:
        """Return the existing files that a loop has changed, except those last changed before the timestamp `stamp`."""
        changed = (path for path, one in ownership.files.items() if one.is_changed and not 0 < one.stamp < stamp)
        return [path for path in changed if self._status(path) is not None]

    def _replace_undone_logs(self, first: int, segment: int, plan: UndoPlan) -> None:
        """After a rollback, replace the segments from `first` on by a log of `segment` with the facts of `plan`."""
        trimmed = 0
        with suppress(DamagedJournal):
            trimmed = self.logs.owners()[0]
        if first < segment or trimmed > segment or plan.refusal == reasons.DAMAGED:
            earlier = [one for one in self.logs.spans() if one.last < first]
            ownership = self.logs.ownership(earlier, is_strict=False)
            self.logs.replace("owners", json.dumps([segment, ownership.files, ownership.first]).encode())
            first = 0
        self.logs.replace(f"{segment}.log", encode(map(self._with_current_status, plan.facts)))
        self._note_birth()
        (self.directory / "plan").unlink()
        (self.directory / "incomplete").unlink(missing_ok=True)
        self.logs.remove(first, float("inf"), {f"{segment}.log"})

    def undo_all(self, start: Path) -> dict[str, str]:
        """Undo every change in the start directory `start`, no matter who owns the files, for ``taskgraph check``.

        Return the files that could not be restored, each with the reason.
        """
        changes = ChangeLogs(start).read_start()
        now = self._surroundings(bool)._replace(also_undone=_paths_of(changes))
        plan = plan_undo(Ownership(), [], [changes], now)
        self.directory.mkdir(parents=True, exist_ok=True)
        self._carry_out(plan, 0, ())
        return {path: why for path, why in plan.left.items() if why}

    def undo_starts(self, starts: Sequence[Path], is_named: Callable[[str], bool], since: int) -> UndoPlan | None:
        """Undo the setup code recorded in the start directories `starts`, but none of the loop's steps.

        This is for launches that will not resume. Data that their setup code has appended to someone else's file stays.
        `since` is the timestamp of the saved boundary.

        Returns
        -------
        UndoPlan or None
            None, with nothing changed, if only a resume can do the rollback. That is the case if an earlier rollback
            was interrupted, or if a call of `on_commit` has appended to a file that the setup code changed.
        """
        records = [ChangeLogs(one).read_start() for one in starts]
        own = _paths_of([one for start in records for one in start if one.phase == START and one.kind in _TAKES_OVER])
        others = partial(claims, self.directory, since)
        now = self._surroundings(is_named)._replace(is_copy=self._is_copy(), claims=others, also_undone=own)
        plan = plan_undo(self.logs.ownership(self.logs.spans(), is_strict=False), [], records, now)
        if (self.directory / "plan").exists() or any(one.kind == "lift" for one in plan.steps):
            return None
        plan.facts, undone = [], _paths_of(plan.steps)
        # If this rollback is killed, the next resume finishes the stored plan, like any other interrupted rollback.
        logs = [os.path.relpath(log, self.directory) for one in starts for log in one.glob("*.log")]
        self._carry_out(plan, 0, logs, as_found=True)
        (self.directory / "plan").unlink()
        for directory, start in zip(starts, records, strict=True):
            for _, copy in ChangeLogs(directory).copies():
                os.unlink(copy)
            # Keep the records of changes that were not undone, or the next resume would attribute them to another
            # writer.
            if rest := [one for one in start if undone.isdisjoint(one.paths) and one.kind not in WITH_COPY]:
                ChangeLogs(directory).append(0, rest)
        return plan

    def keep_destroyed(self, start: Path, *, if_ours: bool = False) -> set[str]:
        """Move to the stash what the setup code in `start` has overwritten or removed, instead of undoing its changes.

        Delete the start directory, and return the paths whose old content is now only in the stash. With `if_ours`, do
        nothing unless one of the destroyed files is an output of this job.
        """
        destroyed = [one for one in condensed(ChangeLogs(start).read_start()) if one.kind in WITH_COPY and one.other]
        if if_ours:
            outputs = self.logs.ownership(self.logs.spans(), is_strict=False).files
            if not any(one.path in outputs for one in destroyed):
                return set()
        for record in destroyed:
            self.salvage.keep_copy(record)
        shutil.rmtree(start)
        return {str(self.root / path) for path in self.salvage.settle()}

    def _join(self, plan: UndoPlan, pending: UndoPlan) -> None:
        """Insert the remaining undo steps of the interrupted rollback `pending` into `plan`.

        Changes are undone newest first. So the pending undo steps go after those for this launch's setup code, and
        before those for the loop's older records. This also chooses the files in which ``lift`` steps set data aside.
        """
        aside = f"{self.directory.name}/end.{secrets.token_hex(4)}"
        places = {one.path: f"{aside}.{at}" for at, one in enumerate(plan.steps) if one.kind == "lift"}
        steps = [one._replace(other=places[one.path]) if one.kind in ("lift", "land") else one for one in plan.steps]
        older = next((at for at, one in enumerate(steps) if one.phase != START or one.kind == "land"), len(steps))
        plan.steps = [*steps[:older], *pending.steps, *steps[older:]]
        plan.left = pending.left | {path: why for path, why in plan.left.items() if why or path not in pending.left}

    def _carry_out(
        self, plan: UndoPlan, segment: int, consumed: Sequence[str], *, as_found: bool = False, keeps_all: bool = False
    ) -> None:
        """Carry out `plan`, in a way that the next rollback can continue after a kill.

        The plan is stored first, and only then are the logs that it replaces, `consumed`, deleted. After each undo
        step, a dot is appended to the stored plan to mark the progress. `as_found` and `keeps_all` are as in `Undoer`.
        """
        pins = list(self.directory.glob("pin.*"))
        pinned, note_taken = {one.readlink() for one in pins}, partial(self.taken.note, segment)
        journals = self.directory.parent
        undoer = Undoer(self.root, journals, self.stash, self.salvage, pinned, note_taken, as_found, keeps_all)
        for record in plan.unused:
            self.salvage.keep_copy(record)
        self.logs.replace("plan", json.dumps([consumed, plan.steps, plan.facts, plan.left]).encode() + b"\n")
        for name in consumed:
            (self.directory / name).unlink(missing_ok=True)
        failed: set[str] = set()
        with (self.directory / "plan").open("ab", buffering=0) as progress:
            for step in plan.steps:
                if failed.isdisjoint(step.paths) and (why := _why_failed(undoer, step)):
                    failed.add(step.path)
                    plan.spoiled.add(step.path)
                    plan.left[step.path] = why
                if not failed.isdisjoint(step.paths):
                    failed.update(step.paths)
                    if step.kind in WITH_COPY and step.other:
                        self.salvage.keep_copy(step)
                trace.reached("undone", step)
                progress.write(b".")
        for one in pins:
            one.unlink()
        plan.salvaged = {path for path in self.salvage.settle() - plan.back if not consistency.is_companion(path)}
        unknown = {path for path, why in plan.left.items() if why in reasons.WITHOUT_WAY_BACK}
        plan.facts = [one._replace(size=-1) if one.path in unknown else one for one in plan.facts]

    def _pending(self) -> UndoPlan:
        """Return what remains to be done of an interrupted rollback, and finish deleting the logs that it replaces."""
        consumed, plan = self._read_plan()
        for name in consumed:
            (self.directory / name).unlink(missing_ok=True)
        return plan

    def _read_plan(self) -> tuple[list[str], UndoPlan]:
        """Return the names of the logs that the stored plan replaces, and the plan without its completed undo steps."""
        try:
            text, _, done = (self.directory / "plan").read_bytes().partition(b"\n")
            consumed, steps, facts, left = json.loads(text)
        except FileNotFoundError:
            return [], UndoPlan()
        except ValueError:
            raise DamagedJournal("its plan is damaged") from None
        return consumed, UndoPlan([Change(*one) for one in steps[len(done) :]], [Change(*one) for one in facts], left)

    def _with_current_status(self, fact: Change) -> Change:
        """Fill in the current size and modification time of a fact's file, or 0 (unknown) if `size` is negative."""
        size, time = (fact.size >= 0 and self._status(fact.path)) or (0, 0)
        return fact._replace(size=size, time=time)

    def _status(self, path: str) -> tuple[int, int] | None:
        with suppress(OSError):
            status = (self.root / path).lstat()
            if stat.S_ISREG(status.st_mode) or stat.S_ISLNK(status.st_mode):
                return status.st_size, status.st_mtime_ns
        return None

    def _is_kept(self, name: str) -> bool:
        return bool(name) and os.path.lexists(self.directory.parent / name)

    def _note_birth(self) -> None:
        """Write the file ``born``, whose content is its own modification time.

        If someone copies the run without preserving timestamps, content and time no longer match. That shows that the
        modification times of the outputs cannot be compared with the journal's either.
        """
        born = self.directory / "born"
        born.write_bytes(b"")
        time = born.stat().st_mtime_ns
        born.write_text(str(time))
        os.utime(born, ns=(time, time))

    def _is_copy(self) -> bool:
        """Return True if the run may have been copied, so that its files may not have their original timestamps."""
        born = self.directory / "born"
        return not born.exists() or born.read_text() != str(born.stat().st_mtime_ns)


def _paths_of(records: Sequence[Change]) -> set[str]:
    return {path for one in records for path in one.paths}


def _changed_files(records: Sequence[Change]) -> set[str]:
    changes = (one for one in records if one.kind not in ("boundary", "mkdir", "rmdir", "cached", *FACTS))
    return {path for one in changes for path in one.paths if path}


def _is_safe_early(plan: UndoPlan, half_undone: set[str], starts: Sequence[Sequence[Change]]) -> bool:
    """Return whether an early rollback would be complete, and would touch no file that the setup code has changed."""
    touched = {path for one in plan.steps for path in one.paths} | half_undone
    if plan.refusal or any(why != reasons.CACHE for why in plan.left.values()):
        return False
    return touched.isdisjoint(path for start in starts for one in start for path in one.paths)


def _why_failed(undoer: Undoer, step: Change) -> str:
    """Carry out one undo step. Return why it failed, or an empty string if it succeeded."""
    try:
        undoer.undo(step)
    except StepRefused as refusal:
        return str(refusal)
    except OSError as error:
        # This undo step restores results that the setup code has destroyed, so it must not be skipped on a full disk.
        # Abort instead: the stored plan keeps the step until a later launch finds free space.
        if error.errno in NO_ROOM and step.phase == START:
            raise
        return f"the rollback failed: {error.strerror}"
    return ""
