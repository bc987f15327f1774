"""The directory in which the changes to the files of one job are recorded. One of its ranks looks after it.

``N.log`` has the records of segment N, which begins at boundary N, and ``N-M.log`` those of several. The other files
whose names begin with N are copies. ``owners`` stands for the segments that were trimmed, and ``plan`` for those that
are being undone. The code before the loop does not know its job yet, and writes to a directory ``start-*`` beside it.
"""

from __future__ import annotations

import json
import os
import re
import secrets
import shutil
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import suppress
from itertools import groupby
from pathlib import Path
from typing import NamedTuple

from taskgraph import trace
from taskgraph.loop.steps.outputs.ownership import Ownership, Standing
from taskgraph.loop.steps.outputs.plan import LOST, Surroundings, UndoPlan, merged, plan_undo
from taskgraph.loop.steps.outputs.records import LOOP, WITH_COPY, Change, DamagedJournal, decode, encode
from taskgraph.loop.steps.outputs.undo import Attic, Undoer

HOME = ".taskgraph-outputs"
"""The directory of all journals, within the working directory."""

_LOG = re.compile(r"(\d+)(?:-(\d+))?\.log")
_COPY = re.compile(r"(\d+)\.[0-9a-z.]+(?<!\.log)")


class _Span(NamedTuple):
    first: int
    last: int
    name: str


class FileJournal:
    """The journal of a job, at ``root/HOME/script/name``."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.root = directory, directory.parents[2]
        self.attic = Attic(self.root / HOME / "undone" / directory.name, self.root)

    def elect(self, launch: int) -> bool:
        """Return True in one of the processes of a launch that see this directory. A local disk has one of its own."""
        try:
            (self.directory / f"leader.{launch:x}").mkdir()
        except OSError:
            return False
        for earlier in self.directory.glob("leader.*"):
            if earlier.name != f"leader.{launch:x}":
                shutil.rmtree(earlier, ignore_errors=True)
        if not (self.directory / "born").exists():
            self._note_birth()
        return True

    def append(self, segment: int, records: Iterable[Change]) -> None:
        """Add records to the log of a segment."""
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        with (self.directory / f"{segment}.log").open("ab", buffering=0) as log:
            log.write(encode(records))

    def begin(self, segment: int, previous: int) -> list[str]:
        """Begin the log of a segment. Return some of the paths that the previous one has changed."""
        head = b""
        with suppress(FileNotFoundError), (self.directory / f"{previous}.log").open("rb") as log:
            head = log.read(1 << 12)
        self.append(segment, [Change("boundary", LOOP, "", "", offset=previous)] if head else [])
        return [one.path for one in decode(head) if one.path]

    def pin(self, paths: Iterable[str]) -> None:
        """Say that some files have to keep their inodes during the next undo."""
        for path in paths:
            with suppress(OSError):
                (self.directory / f"pin.{secrets.token_hex(8)}").symlink_to(path)

    def newest(self) -> int | None:
        """Return the newest boundary. No snapshot is newer."""
        return max((one.first for one in self._spans()), default=None)

    def outputs(self, is_named: Callable[[str], bool]) -> dict[str, bool]:
        """Return the paths of the outputs, and whether a call of `on_commit` has written each."""
        ownership = self._ownership(self._spans())
        return {str(self.root / path): ownership.of(path).is_committed for path in ownership.outputs(is_named)}

    # ---- trimming ----

    def trim(self, needed: Collection[int], recent: int, limit: int) -> None:
        """Keep the way back to some boundaries and to all from `recent` on, and at most `limit` bytes of copies."""
        spans = [one for one in self._spans() if one.last < recent]
        oldest = min([*needed, recent])
        if expired := [one for one in spans if one.last < oldest]:
            ownership = self._ownership(expired)
            known = {path: one for path, one in ownership.files.items() if one.is_ours or one.is_shared or one.writers}
            self._replace("owners", json.dumps([expired[-1].last + 1, known, ownership.first]).encode())
            self._remove(expired[0].first, expired[-1].last, ())
        for _, group in groupby(spans[len(expired) :], lambda one: sum(at <= one.first for at in needed)):
            if len(some := list(group)) > 1:
                records, name = merged(self._read(some)), f"{some[0].first}-{some[-1].last}.log"
                self._replace(name, encode(records))
                self._remove(some[0].first, some[-1].last, {name, *(one.other for one in records)})
        with os.scandir(self.directory) as entries:
            copies = sorted(((int(m[1]), one) for one in entries if (m := _COPY.fullmatch(one.name))), key=_number)
        for _, copy in reversed(copies):
            if (limit := limit - copy.stat(follow_symlinks=False).st_size) < 0:
                os.unlink(copy)

    def _remove(self, first: int, last: float, but: Collection[str]) -> None:
        for name in os.listdir(self.directory):
            found = _LOG.fullmatch(name) or _COPY.fullmatch(name)
            if found and first <= int(found[1]) <= last and name not in but:
                os.unlink(self.directory / name)

    # ---- undoing ----

    def go_back(
        self,
        segment: int,
        starts: Sequence[Path],
        is_named: Callable[[str], bool],
        *,
        is_moved: bool = False,
        is_early: bool = False,
    ) -> UndoPlan:
        """Undo all since a boundary, and what some runs of the code before the loop have done to the outputs.

        Parameters
        ----------
        is_early
            That code still runs. Then this does nothing if it has touched one of the files.

        Raises
        ------
        DamagedJournal
            Nothing was changed.
        """
        pending = self._pending()
        starts = [one for one in starts if one.exists()]
        spans = self._spans()
        later = [one for one in spans if one.first >= segment]
        steps = self._read(later, within=self.directory)
        start = [record for one in starts for record in _records_of(one / "0.log", within=one)]
        self._check(segment, spans, steps)
        facts = [one for one in self._read(later[:1]) if one.kind in ("ours", "shared") and later[0].first == segment]
        before = self._ownership(spans[: len(spans) - len(later)], [*facts, *pending.facts])
        half_undone = {path for one in (*pending.steps, *pending.facts) for path in one.paths}
        now = Surroundings(self._status, is_named, self._is_kept, self._is_copy(), is_moved, half_undone)
        plan = plan_undo(before, [*steps, *pending.facts], [] if is_early else start, now)
        touched = {path for one in plan.steps for path in one.paths} | half_undone
        if is_early and (plan.left or not touched.isdisjoint(path for one in start for path in one.paths)):
            return UndoPlan()
        self._join(plan, pending)
        consumed = [*(self.directory / one.name for one in later), *(one / "0.log" for one in starts if not is_early)]
        self._carry_out(plan, [os.path.relpath(one, self.directory) for one in consumed])
        self._replace(f"{segment}.log", encode(map(self._as_it_is, plan.facts)))
        self._note_birth()
        (self.directory / "plan").unlink()
        self._remove(segment, float("inf"), {f"{segment}.log"})
        for one in () if is_early else starts:
            shutil.rmtree(one, ignore_errors=True)
        return plan

    def undo_all(self, start: Path) -> list[str]:
        """Undo all that is recorded in a directory beside this one, whose files they are. Return those that stay."""
        changes = _records_of(start / "0.log", within=start)
        paths = {path for one in changes for path in one.paths}
        plan = plan_undo(Ownership(), [], changes, Surroundings(self._status, bool, self._is_kept, half_undone=paths))
        self.directory.mkdir(parents=True, exist_ok=True)
        self._carry_out(plan, ())
        return [path for path, why in plan.left.items() if why]

    def _join(self, plan: UndoPlan, pending: UndoPlan) -> None:
        """Put the rest of an interrupted undo between those of the code before the loop and of the older steps."""
        aside = f"{self.directory.name}/end.{secrets.token_hex(4)}"
        places = {one.path: f"{aside}.{at}" for at, one in enumerate(plan.steps) if one.kind == "lift"}
        steps = [one._replace(other=places[one.path]) if one.kind in ("lift", "land") else one for one in plan.steps]
        older = next((at for at, one in enumerate(steps) if one.phase == LOOP or one.kind == "land"), len(steps))
        plan.steps = [*steps[:older], *pending.steps, *steps[older:]]
        plan.left = pending.left | {path: why for path, why in plan.left.items() if why or path not in pending.left}

    def _carry_out(self, plan: UndoPlan, consumed: Sequence[str]) -> None:
        """Store a plan in place of its logs, and add a dot to it for each step that is done."""
        self._replace("plan", json.dumps([consumed, plan.steps, plan.facts, plan.left]).encode() + b"\n")
        for name in consumed:
            (self.directory / name).unlink(missing_ok=True)
        failed, pins = set[str](), list(self.directory.glob("pin.*"))
        undoer = Undoer(self.root, self.directory.parent, self.attic, {one.readlink() for one in pins})
        with (self.directory / "plan").open("ab", buffering=0) as progress:
            for step in plan.steps:
                try:
                    if failed.isdisjoint(step.paths):
                        undoer.undo(step)
                except OSError as error:
                    failed.update(step.paths)
                    plan.left[step.path] = f"undoing has failed: {error.strerror}"
                trace.reached("undone", step)
                progress.write(b".")
        for one in pins:
            one.unlink()
        plan.facts = [one._replace(size=-1) if plan.left.get(one.path) == LOST else one for one in plan.facts]

    def _pending(self) -> UndoPlan:
        """Return the rest of an undo that was killed."""
        try:
            text, _, done = (self.directory / "plan").read_bytes().partition(b"\n")
            consumed, steps, facts, left = json.loads(text)
        except FileNotFoundError:
            return UndoPlan()
        except ValueError:
            raise DamagedJournal("its plan is damaged") from None
        for name in consumed:
            (self.directory / name).unlink(missing_ok=True)
        return UndoPlan([Change(*one) for one in steps[len(done) :]], [Change(*one) for one in facts], left)

    def _check(self, segment: int, spans: Sequence[_Span], steps: Sequence[Change]) -> None:
        trimmed = self._owners()[0]
        if (self.directory / "incomplete").exists():
            raise DamagedJournal("it could not be written")
        if segment < trimmed or any(one.first < segment <= one.last for one in spans):
            raise DamagedJournal("it no longer reaches back so far")
        for link in [one.offset for one in steps if one.kind == "boundary" and one.offset >= trimmed]:
            if not any(one.first <= link <= one.last for one in spans):
                raise DamagedJournal("a file of it is missing")

    def _as_it_is(self, fact: Change) -> Change:
        size, time = (fact.size >= 0 and self._status(fact.path)) or (0, 0)
        return fact._replace(size=size, time=time)

    def _status(self, path: str) -> tuple[int, int] | None:
        with suppress(OSError):
            if (self.root / path).is_file():
                status = (self.root / path).lstat()
                return status.st_size, status.st_mtime_ns
        return None

    def _is_kept(self, name: str) -> bool:
        return bool(name) and os.path.lexists(self.directory.parent / name)

    def _note_birth(self) -> None:
        """Write a file that contains its own time. In a copy of the run the two differ, as do those of the outputs."""
        born = self.directory / "born"
        born.write_bytes(b"")
        time = born.stat().st_mtime_ns
        born.write_text(str(time))
        os.utime(born, ns=(time, time))

    def _is_copy(self) -> bool:
        born = self.directory / "born"
        return not born.exists() or born.read_text() != str(born.stat().st_mtime_ns)

    # ---- reading ----

    def _spans(self) -> list[_Span]:
        """Return the logs in order, without those that a kill has left behind after they were merged or trimmed."""
        matches = filter(None, map(_LOG.fullmatch, os.listdir(self.directory)))
        spans, end = [], 0
        for one in sorted((_Span(int(m[1]), int(m[2] or m[1]), m[0]) for m in matches), key=lambda s: (s[0], -s[1])):
            if one.first >= end:
                spans.append(one)
                end = one.last + 1
        return spans

    def _read(self, spans: Iterable[_Span], within: Path | None = None) -> list[Change]:
        return [record for one in spans for record in _records_of(self.directory / one.name, within)]

    def _owners(self) -> tuple[int, Ownership]:
        """Return the first segment that was not trimmed, and the standing of the files before it."""
        try:
            trimmed, files, first = json.loads((self.directory / "owners").read_bytes())
            return trimmed, Ownership(((path, Standing._make(one)) for path, one in files.items()), first.items())
        except FileNotFoundError:
            return 0, Ownership()
        except (ValueError, TypeError):
            raise DamagedJournal("its list of files is damaged") from None

    def _ownership(self, spans: Iterable[_Span], more: Iterable[Change] = ()) -> Ownership:
        trimmed, ownership = self._owners()
        for record in (*self._read(one for one in spans if one.first >= trimmed), *more):
            ownership.take(record)
        return ownership

    def _replace(self, name: str, content: bytes) -> None:
        (self.directory / "next").write_bytes(content)
        (self.directory / "next").replace(self.directory / name)


def _number(pair: tuple[int, object]) -> int:
    return pair[0]


def _records_of(log: Path, within: Path | None) -> list[Change]:
    """Read a log. With `within`, the names of the copies begin with that of this directory."""
    try:
        records = decode(log.read_bytes())
    except FileNotFoundError:
        return []
    if within is None:
        return records
    return [
        one._replace(other=f"{within.name}/{one.other}") if one.kind in WITH_COPY and one.other else one
        for one in records
    ]
