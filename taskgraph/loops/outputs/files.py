"""The output files of this process, from its first loop to the end of its job."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any, NamedTuple

from taskgraph.config import Config
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.system.child_usage import CHILD_USAGE
from taskgraph.core.system.invocation import with_moves
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import own_work
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import UsageError
from taskgraph.launch.preload import LIBRARY
from taskgraph.loops.outputs import locks, reasons, unseen, way_back
from taskgraph.loops.outputs.compaction import condensed
from taskgraph.loops.outputs.held_files import HeldFiles, Positions
from taskgraph.loops.outputs.journal import Destination, FileJournal
from taskgraph.loops.outputs.leader import JournalLeader
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.ownership import Ownership
from taskgraph.loops.outputs.recorder import FileRecorder
from taskgraph.loops.outputs.records import (
    COMMIT,
    HOME,
    LOOP,
    START,
    Change,
    DamagedJournal,
    Progress,
    born_of,
    is_within,
)
from taskgraph.loops.outputs.relocation import Relocation
from taskgraph.loops.outputs.reopening import connect_restored
from taskgraph.loops.outputs.report import FileReport, describe_salvage, listed, shown
from taskgraph.loops.outputs.start import ProgramStart
from taskgraph.loops.outputs.syncing import Syncer
from taskgraph.loops.outputs.temporaries import SavedTemporary
from taskgraph.loops.outputs.way_back import UndoOutcome
from taskgraph.loops.outputs.written_files import Contents
from taskgraph.loops.resume.edits import Start
from taskgraph.notices import say
from taskgraph.state.gaps import Gap, note_gap
from taskgraph.state.snapshot import LoopState

Meet = Callable[[str, int], int]
"""Waits for all ranks at a place, and returns the largest of their numbers."""

_NAMES = 20

log = shared_logger(__name__)


class OutputMark(NamedTuple):
    """What a snapshot has of the output files, apart from the content of small ones.

    Attributes
    ----------
    root, journal, segment
        The working directory, the name of the journal in it, and the segment that begins at this boundary.
    positions
        Where the open files of the rank are.
    names
        Some files that the journal has followed, to name them if it is lost. Only the rank that trims it has any.
    launch, stamp
        Which launch has taken this boundary, and when.
    shared
        The files that this rank writes, and that neither the journal nor the snapshot can take back.
    has_children
        Whether child processes have run since the job began.
    temporaries
        The rank's temporary files and directories, each a `SavedTemporary` as a plain tuple.
    """

    root: str = ""
    journal: str = ""
    segment: int = 0
    positions: Positions = Positions()
    names: tuple[str, ...] = ()
    launch: int = 0
    stamp: int = 0
    shared: tuple[str, ...] = ()
    has_children: bool = False
    temporaries: tuple[tuple[Any, ...], ...] = ()


class OutputFiles:
    """Records the changes to the files of the program, and takes them back to a boundary.

    Attributes
    ----------
    written
        The files that snapshots contain.
    mark
        That of the last boundary.
    report
        The files that may differ from those of an undisturbed run.
    """

    def __init__(self, start: ProgramStart) -> None:
        self._start = start
        self.written, self._root, self._places = start.written, start.root, start.places
        self._follows, self._is_named, self._unrecorded = start.follows, start.is_named, start.unrecorded
        self._temporaries = start.temporaries
        self._held = HeldFiles(lambda path: self._follows(path) or path in self._temporaries)
        self._paired: dict[str, str] = {}
        self._committed: set[str] = set()
        self.mark = OutputMark(self._root)
        self._config: Config | None = None
        self._ours: set[str] = set()
        self._not_ours: set[str] = set()
        self._unkept: set[str] = set()
        self._launch = 0
        self._new_journal = ""
        self._is_first_rank = True
        self._is_elected = self._has_asked = self._has_checkpoints_here = False
        self._leader: JournalLeader | None = None
        self._syncer: Syncer | None = None
        self.report = FileReport()
        self._spent_ns = self._of_children = 0

    @property
    def _recorder(self) -> FileRecorder | None:
        return self._start.recorder

    # ---- before the loop ----

    def ask(self, config: Config, *, will_resume: bool) -> None:
        """Note that the program asks whether it resumes. If so, let it find its files as they were at a boundary."""
        self._has_asked = True
        if self._recorder is not None and config.outputs and will_resume:
            with self._unrecorded():
                self._configure(config)
                attempt = SupervisedAttempt.of(config.supervised)
                has_ended = attempt is not None and attempt.number > 0
                for journal in map(FileJournal, self._places.journals()):
                    way_back.go_back_early(journal, self._places, self._is_named, has_ended=has_ended)

    def configure(self, config: Config) -> None:
        """Take the options of the job that is about to start."""
        self._start.take_job()
        self._config = config
        if self._recorder is not None and not (config.outputs and self._can_resume):
            self._start.end()
            if self._recorder.keeps_start and not (self._places.has_journals or self._recorder.settings.is_relaunch):
                self._places.end_start()
            self._start.recorder = None
        with self._unrecorded():
            self._configure(config)

    def _configure(self, config: Config) -> None:
        own = [config.proof, config.directory, config.record]
        if config.checkpoint is not None and (store := locate(config.checkpoint, os.environ)).is_local:
            own += [store.path, f"{store.path}/{config.name}"]
            self._has_checkpoints_here = is_within(store.path, self._root)
        self._start.follow(config.outputs, list(filter(None, own)))
        if self._recorder is not None:
            self._places.name_job(config)

    def _is_ours(self, path: str) -> bool:
        is_made = path in self.written.emptied or (path in self.written.made and not self._follows(path))
        return is_made or path in self._ours or self._is_named(path)

    def begin_loop(self) -> None:
        """Find the files that are open at the start of an outermost loop."""
        if self._recorder is not None:
            with self._unrecorded():
                self._temporaries.begin_loop()
        self._held.find_all()
        logs = [one.path for one in self._held.of_libraries if one.is_log]
        self.written.begin_loop(logs)
        self._ours.update(logs)

    def start(self, meet: Meet, *, resumes: bool, is_first_rank: bool = True) -> None:
        """Begin a journal, unless the job resumes. All ranks call this."""
        self._is_first_rank, self._places.resumes = is_first_rank, resumes
        records, self._of_children = self._take_over(), CHILD_USAGE.of_program()
        why_not = self._start.why_not or self._why_unseen
        own = secrets.randbits(48) | bool(why_not) << 48
        self._launch = meet("at the start of the job", own)
        if why_not and own == self._launch and self._can_resume:  # one rank speaks for all
            log.warning("not all files are rolled back after a failure: %s", why_not)
        born = -meet("at the start of the journal", -(_start_of_process() // 1000)) * 1000  # a number has 53 bits
        self._new_journal = self._places.new_name(self._launch, meet("at its name", self._places.command), born)
        if not resumes:
            self._begin_anew(records, meet)
            self._name_gaps()
        elif self._recorder is not None and self._places.is_writable:
            self._go_on_to_saved_step()

    def _go_on_to_saved_step(self) -> None:
        """Keep all that the code between the loops destroys, whatever was expected of this launch at its import."""
        assert self._recorder is not None
        if not self._recorder.keeps_start:
            records = condensed(self._recorder.records_of_start())
            destroyed = (one for one in records if one.kind in ("removed", "rewrite") and one.size and one.offset >= 0)
            self._unkept = {os.path.join(self._root, one.path) for one in destroyed}
            with self._unrecorded():
                self._places.begin_start()
                self._places.name_start()
            self._recorder.settings.born_ns = time.time_ns()
            self._recorder.record_start(self._places.start)
        self._recorder.settings.step = 1
        self._start.begin_relaunch()

    @property
    def _why_unseen(self) -> str:
        """Why the library is not in a rank that ``taskgraph run`` has started. Empty if it is."""
        if self._recorder is None or self._recorder.is_preloaded or not (self._config and self._config.supervised):
            return ""
        return (
            f"writes from compiled code cannot be tracked, because {LIBRARY.name} is not in LD_PRELOAD. If the ranks "
            f"run in a container, set LD_PRELOAD={LIBRARY} within it"
        )

    def _take_over(self) -> list[Change]:
        """Return records that say which files the setup code has made its own."""
        ownership = Ownership()
        with self._unrecorded():
            for record in self._recorder.records_of_start() if self._recorder else ():
                ownership.forget_state(record.paths[-1])  # what the other ranks have written is not in these records
                ownership.take(record)
        paths = {path for path, one in ownership.files.items() if one.is_ours}
        paths |= {one.removeprefix(f"{self._root}/") for one in self.written.emptied if self._follows(one)}
        self._ours.update(os.path.join(self._root, path) for path in paths)
        return [Change("emptied", START, "", path) for path in sorted(paths)]

    def _begin_anew(self, records: list[Change], meet: Meet) -> None:
        self.mark = OutputMark(self._root, self._new_journal)
        if self._recorder is not None and self._is_first_rank:
            with self._unrecorded(), suppress(OSError):
                self._keep_previous_run()
                self._keep_earlier_starts()
        meet("before the journal begins", 0)
        if self._recorder is not None:
            self._start.end()
            with self._unrecorded(), suppress(OSError):
                self._places.clear(but=self.mark.journal)
                if records:
                    self._journal.logs.append(0, records)
            self._record_loop()

    def _keep_previous_run(self) -> None:
        """Keep what the setup code has destroyed of a finished run of this job."""
        assert self._config is not None
        journal = self._journal
        # A journal whose name does not say when it was born does not say whether it is finished either.
        if any(os.path.exists(one / "finished") or not born_of(one.name) for one in self._places.journals()):
            journal.previous.begin()
            say(f"files of the finished run that this one overwrites are kept in {shown(journal.previous.directory)}")
        for logs in map(ChangeLogs, self._places.starts()):
            journal.keep_previous(logs.spans(), self._config.outputs_limit_mb << 20, logs)

    def _keep_earlier_starts(self) -> None:
        """Keep what was destroyed on the way to a resume that will not happen, since the job starts afresh.

        That is the work of launches that were refused or have failed before their loop, and of this one if it is a
        relaunch without a state. Only a first launch destroys what the user has asked for.
        """
        assert self._config is not None
        attempt, journal = SupervisedAttempt.of(self._config.supervised), self._journal
        is_relaunch = attempt is not None and attempt.number > 0
        starts = [start for start in self._places.starts() if is_relaunch or start != self._places.start]
        say(*describe_salvage({path for start in starts for path in journal.keep_destroyed(start)}, journal))

    def _record_loop(self) -> None:
        assert self._recorder is not None
        assert self._config is not None
        recorder, journal = self._recorder, self._journal
        recorder.settings.born_ns = born_of(self.mark.journal)
        recorder.settings.previous = os.fsencode(journal.previous.directory)
        recorder.record_loop(journal.directory, self.mark.segment, self._config.outputs_limit_mb << 20)
        self._syncer = Syncer(recorder.settings.rank_process, self._unrecorded)
        for one in (*self._held.mapped, *(one.path for one in self._held.descriptors)):
            if one in self._not_ours:
                recorder.disown(one)
        self._hold()

    def _name_gaps(self) -> None:
        """Name the open files that a resume would not bring back."""
        assert self._config is not None
        sees_all = self._recorder is not None and self._recorder.is_preloaded
        unseen = [one for one in self._held.reopened if not (self._has_asked or (sees_all and self._follows(one)))]
        remedy = "open it with 'a' if tg.resuming() else 'w'"
        for path in unseen:
            if not self._config.outputs:
                log.warning("%s stays open across steps, and is not rolled back: %s", path, remedy)
            elif self._can_resume:
                better = "list it in outputs=" if sees_all else "start the job with 'taskgraph run'"
                why = "open across steps in a library whose writes are not recorded"
                note_gap(Gap(listed([path]), why, f"Either {better}, or {remedy}"))
        for path, form in self._held.without_adapter(but=self.written):
            why = f"open across steps in compiled code, which buffers part of this kind of file ({form}) in memory"
            note_gap(Gap(listed([path]), why, "Open and close it within each step"))

    @property
    def _can_resume(self) -> bool:
        return self._config is not None and (self._config.checkpoint or self._config.supervised) is not None

    # ---- boundaries ----

    @property
    def _journal(self) -> FileJournal:
        return FileJournal(self._places.directory / self.mark.journal)

    @contextmanager
    def committing(self, *, has_calls: bool) -> Iterator[None]:
        """Let what this thread writes never be undone."""
        if self._recorder is None:
            yield
            return
        if has_calls:
            self._flush_streams()
            self._start.on_write = self._note_committed
        with self._recorder.phase(COMMIT):
            try:
                yield
            finally:
                if has_calls:
                    self._start.on_write = None
                    self._flush_streams()

    def _note_committed(self, path: str) -> None:
        if path in self._temporaries and path not in self._committed and self.mark.journal:
            self._committed.add(path)
            self._journal.note_committed(path)

    def flush(self) -> None:
        """Complete all files for a boundary. All ranks call this.

        Raises
        ------
        UsageError
            A library cannot now.
        """
        self.written.flush()
        self._held.flush_libraries()
        with self._unrecorded():
            self._held.find(has_maps=self._recorder is not None and bool(self._recorder.settings.has_maps))
        self._flush_streams()

    def _flush_streams(self) -> None:
        self.written.flush()
        for one in self._held.descriptors:
            if self._recorder is not None and self._recorder.flush(one.fd) < 0:
                why = "a std::fstream that was moved after it was opened, so its buffer cannot be found"
                note_gap(Gap(listed([one.path]), why, "Open it in its final place, or within each step"))
        self._held.flush_streams()

    def contents(self) -> Contents:
        """Return what the small files of the job contain now."""
        self.written.flush()
        if self._config is None or not self._config.outputs:
            return {}
        with own_work():
            return self.written.take(self._is_ours, self._follows)

    def clock(self) -> int:
        """Return the time by which this rank orders its records, in microseconds."""
        return (time.time_ns() + (self._recorder.settings.clock_ns if self._recorder else 0)) // 1000

    def advance(self, boundary: int, latest: int = 0, is_in_state: Callable[[str], bool] | None = None) -> OutputMark:
        """Begin the next segment, once all ranks have flushed and wait. Return the mark for the snapshot.

        Parameters
        ----------
        latest
            The largest `clock` of all ranks when they began to wait. A clock that is still behind it is set forward.
        is_in_state
            Returns whether a file name occurs in the variables. None: the program has ended.
        """
        previous, recorder = self.mark.segment, self._recorder
        if recorder is not None:
            recorder.settings.clock_ns += max(latest - self.clock(), 0) * 1000
        self.mark = self.mark._replace(
            segment=max(boundary, previous + 1),
            positions=self._held.positions(),
            launch=self._launch,
            stamp=self.clock() * 1000,
            shared=self._shared(),
            has_children=self.mark.has_children or CHILD_USAGE.of_program() != self._of_children,
        )
        locks.close_unlocked()
        if recorder is None:
            return self.mark
        with self._unrecorded():
            temporaries = self._temporaries.take(is_in_state, self._held.mapped) if is_in_state else ()
            self.mark = self.mark._replace(temporaries=temporaries)
        with recorder.phase(LOOP):
            recorder.settle(but={one.path for one in self._held.descriptors})
        with self._unrecorded(), suppress(OSError):
            self._elect()
            if self._leader is not None:
                begun = self._journal.begin(self.mark.segment, previous, recorder.settings.rank_process)
                self.mark = self.mark._replace(names=tuple(dict.fromkeys([*begun, *self.mark.names]))[:_NAMES])
                self._leader.trimmer.note(self.mark.segment)
        recorder.begin_segment(self.mark.segment)
        with recorder.phase(LOOP):
            self._hold()
        if recorder.settings.failures:
            remedy = "Start the job in a directory with free space, or pass outputs=False"
            note_gap(Gap(HOME, "a directory that cannot be written, so output files cannot be rolled back", remedy))
        return self.mark

    def _shared(self) -> tuple[str, ...]:
        if self._config is None or not self._config.outputs or self._recorder is None:
            return ()
        return tuple(path for path in self.written.changed() if not (self._follows(path) or self._is_ours(path)))

    def note_progress(self, reached: Progress, until: Progress) -> None:
        """Note how far all ranks have come, and how far they go before they meet again."""
        if self._recorder is None:
            return
        self._recorder.settings.loop, self._recorder.settings.step = until
        if self._leader is not None and self._leader.due is not None and self._leader.due <= reached:
            with self._unrecorded():
                self._leader.put_back(self.mark.segment)
            self.report.flush()

    def sync(self) -> None:
        """Sync what this rank has changed to the disk. The thread that writes a checkpoint calls this first."""
        if self._syncer is None:
            return
        if failed := self._syncer.sync(self._journal.logs, Path(self._root), self.mark.segment):
            outputs = [str(path) for path in failed if HOME not in path.parts and not path.is_dir()]
            with self._unrecorded():
                self.report.name(dict.fromkeys(outputs or [HOME], reasons.UNSYNCED), self._journal)
            self.report.flush()

    def _elect(self) -> None:
        if self._recorder is not None and not self._is_elected and self._journal.directory.exists():
            assert self._config is not None
            self._is_elected = True
            if self._journal.elect(self._launch):
                self._leader = JournalLeader(self._journal, self._config, self._recorder, self.report)
                way_back.mark_as_running(self._journal)

    def _hold(self) -> None:
        """Record the open files, with the bytes that may be overwritten unseen."""
        assert self._recorder is not None
        recorder = self._recorder
        for one in (one for one in self._held.descriptors if self._follows(one.path)):
            if recorder.is_preloaded:
                blind_from = one.offset if recorder.flush(one.fd) and not one.flags & os.O_APPEND else None
            else:
                may_overwrite = one.flags & (os.O_RDWR | os.O_APPEND) == os.O_RDWR
                blind_from = 0 if may_overwrite and self._is_ours(one.path) else None
            recorder.hold(one.path, one.fd, blind_from)
        for path in filter(self._follows, self._held.mapped):
            recorder.hold(path, -1, 0)
        for file in self._held.of_libraries:
            if self._follows(file.path):
                recorder.note("drained", file.path)

    def spent_s(self) -> float:
        """Return the time that copies for the journal have taken since the last call."""
        before, self._spent_ns = self._spent_ns, self._recorder.settings.spent_ns if self._recorder else 0
        return (self._spent_ns - before) / 1e9

    # ---- resuming ----

    def written_by_steps(self, paths: Iterable[str]) -> set[str]:
        """Return those of some paths that earlier launches of the job have changed in their loops, by any code."""
        changed: set[str] = set()
        with self._unrecorded(), suppress(OSError):
            for logs in map(ChangeLogs, self._places.journals()):
                files = logs.ownership(logs.spans(), is_strict=False).files
                changed.update(os.path.join(self._root, path) for path, one in files.items() if one.is_changed)
            return {path for path in paths if os.path.realpath(path) in changed}
        return set()

    def relocation(self, saved: OutputMark | None) -> Relocation | None:
        """Return how the run was copied or moved since a mark. None: it was not, or only starts from elsewhere."""
        if saved is None or is_within(self._root, saved.root) or is_within(saved.root, self._root):
            return None
        is_here = self._has_checkpoints_here or (self._places.directory / saved.journal).exists()
        return Relocation(saved.root, self._root, self.written) if is_here else None

    def fill_temporaries(self, saved: OutputMark | None) -> dict[str, str]:
        """Fill the temporaries that the setup code has made again. Return their paths by the saved ones."""
        if saved is None or self._recorder is None:
            return {}
        temporaries = [SavedTemporary(*one) for one in saved.temporaries]
        with self._unrecorded():
            self._temporaries.fill(temporaries, [*self._held.mapped, *(one.path for one in self._held.descriptors)])
        return self._temporaries.moves(temporaries)

    @contextmanager
    def pairing_streams(self, saved: OutputMark | None, state: LoopState, start: bytes) -> Iterator[None]:
        """Let an open file continue in an earlier one, if a restore in this context gives a variable that one's name.

        `start` is how the loop began. A variable that steps have changed since says nothing about the setup code.
        """
        then = set(saved.positions.paths if saved else ())
        now = {one.path for one in self._held.descriptors if self._follows(one.path)}
        before = _naming(now - then, state) if then - now else {}
        yield
        if before:
            began = Start.decode(start).values or {}
            for variable, (path, digest) in _naming(then - now, state).items():
                if variable in before and variable in began and began[variable][0] == digest:
                    self._paired[before[variable][0]] = path

    def restore(
        self,
        saved: OutputMark | None,
        contents: Contents,
        meet: Meet,
        *,
        is_edited: bool,
        moves: Mapping[str, str] = {},
    ) -> list[str]:
        """Take the files back to a boundary. All ranks call this, when the state is accepted.

        The rank that has undone changes returns messages about them, for the caller to print.

        Parameters
        ----------
        saved
            None if the state is from a release without journals.
        moves
            The temporary paths of this launch, by the saved ones.
        """
        assert self._config is not None
        if move := self.relocation(saved):
            assert saved is not None
            saved = saved._replace(positions=saved.positions.renamed(move.path))
            contents = {move.path(path): one for path, one in contents.items()}
        with suppress(UsageError):
            self.flush()
        moved: Callable[[str], str] = move.path if move else str
        if not self._config.outputs:
            with self._unrecorded():
                connect_restored(moved)
            return []
        mark = OutputMark(self._root) if saved is None else saved
        self.mark = mark._replace(root=self._root, journal=mark.journal or self._new_journal)
        names = {} if is_edited else self._held.earlier_names(mark.positions, self._paired)
        names = {now: then for now, then in names.items() if then in contents or os.path.exists(then)}
        for path in names.keys() & self._held.pinned:
            why = (
                f"a new file that replaces {listed([names.pop(path)])}, and it cannot be closed to switch back to "
                "that file"
            )
            note_gap(Gap(listed([path]), why, "Use the same file name in every run"))
        self._held.close(mark.positions)
        with self._unrecorded():
            if self._recorder is not None and self._is_first_rank and mark.root == self._root:
                self._places.adopt(self.mark.journal)
        meet("when the files are closed", 0)
        if self._recorder is not None:
            with self._recorder.phase(LOOP):
                self._recorder.settle(but={one.path for one in self._held.descriptors})
        with self._unrecorded():
            is_missing = not self._journal.directory.exists()
            meet("when the ranks have looked for the journal", 0)
            if self._recorder is not None:
                if is_missing and any(ChangeLogs(one).spans() for one in self._places.starts()):
                    changed = (path for path, one in contents.items() if one[1])
                    self._journal.note_loss({*mark.names, *mark.positions.paths, *changed})
                self._journal.pin(self._held.pinned)
            if self._is_first_rank:  # so the rank that prints the last lines of the job is the one that knows them
                self._elect()
            of_temporaries = self._restore_temporaries(mark, moves)
            meet("before the files go back", 0)
            self._start.end()
            outcome = self._undo(mark, is_edited=is_edited)
            messages = [] if outcome is None else list(outcome.messages)
            meet("while the files go back", 0)
            outcome = outcome or way_back.published(self._journal, self._launch)
            stay = self._restore_contents(contents, mark, outcome, has_all=saved is None and not is_edited)
            self.report.name(of_temporaries, self._journal if self._recorder else None)
            meet("after the files have gone back", 0)
            offsets = self._held.reconnect(mark.positions, names, stay, () if is_edited else outcome.undone)
            self.written.go_on((path for path, one in contents.items() if one[1]), offsets)
            self.written.rename({now: then for now, then in self._paired.items() if now in names})
            self._drop(names)
            reopened = connect_restored(moved)
            if others := [path for path, is_back in reopened.items() if not is_back and path not in stay]:
                self.report.warn(
                    f"a step left {listed(others)} open, and it was not rolled back: new writes are appended to it"
                )
            if unopened := self._held.not_open_again(mark.positions, names) - reopened.keys():
                self.report.warn(
                    f"a step left {listed(unopened)} open: if a later step opens it again, it may be truncated. Open "
                    "it before the loop, under the same name in every run"
                )
            self._not_ours = {path for path in stay.difference(outcome.ours) if self._follows(path)}
            self._ours = {*self._ours, *contents, *outcome.ours} - self._not_ours
        self._go_on(mark, names, outcome)
        self.report.flush()
        return messages

    def _restore_temporaries(self, mark: OutputMark, moves: Mapping[str, str]) -> dict[str, str]:
        return self._temporaries.restore(
            [SavedTemporary(*one) for one in mark.temporaries],
            self._held.mapped,
            self._journal.committed(),
            lambda path: with_moves(path, moves),
            is_copy=mark.root != self._root,
        )

    def _undo(self, mark: OutputMark, *, is_edited: bool) -> UndoOutcome | None:
        """Take the files of the journal back, if this rank is the one to do that."""
        self._elect()
        if self._leader is None:
            return None
        to = Destination(mark.segment, mark.launch, mark.stamp, mark.root != self._root, mark.names, is_edited)
        outcome = way_back.go_back(self._journal, to, self._places, self._is_named, self._launch, self.report.warn)
        way_back.publish(self._journal, self._launch, outcome)
        if self._journal.directory.exists():
            self._leader.after_undo(mark.stamp, mark.segment, outcome.of_threads, is_edited=is_edited)
        else:  # it was moved away, and another rank may look after the next one
            self._leader, self._is_elected = None, False
        return outcome

    def _restore_contents(
        self, contents: Contents, mark: OutputMark, outcome: UndoOutcome, *, has_all: bool
    ) -> set[str]:
        """Restore from the snapshot what the journal has not taken back. Name the files that stay, and return them."""
        left, held = dict(outcome.left), set(mark.positions.paths)
        own = dict.fromkeys(mark.shared, reasons.TEMPORARY)
        if not outcome.is_complete:
            own |= {os.path.join(self._root, path): reasons.NO_JOURNAL for path in mark.names}
        for path, (content, is_changed) in contents.items():
            is_lost = left.get(path) in reasons.WITHOUT_WAY_BACK
            is_decided = outcome.is_complete and self._follows(path) and not is_lost
            is_of_original = mark.root != self._root and not is_within(path, self._root) and path not in self.written
            is_wanted = path in held or ((is_changed or has_all) and os.path.isfile(path))
            if is_wanted and not (is_decided or is_of_original):
                why = self.written.restore(path, content, self._journal.stash)
                if not is_lost:
                    own[path] = why
                elif not why:
                    del left[path]
        own |= dict.fromkeys(self._held.make_missing(mark.positions), reasons.MISSING)
        if self._recorder is not None and not self._recorder.is_preloaded:  # nobody has seen compiled code make them
            left |= {
                path: reasons.UNSEEN for path in held if left.get(path) == reasons.FOREIGN and path not in self.written
            }
        own = self._unseen(mark, outcome, but={*left, *own}) | own
        of_job = {} if self._leader is None else dict.fromkeys(outcome.salvaged, reasons.REPEATED) | left
        unkept = dict.fromkeys(self._unkept - contents.keys(), reasons.NO_JOURNAL)
        self.report.name(unkept | of_job | own, self._journal if self._recorder else None)
        return {*left, *(path for path, why in own.items() if why)}

    def _unseen(self, mark: OutputMark, outcome: UndoOutcome, but: set[str]) -> dict[str, str]:
        """Return the files whose changes the journal may have missed, with the reason."""
        is_preloaded = self._recorder is not None and self._recorder.is_preloaded
        if is_preloaded and outcome.is_complete:
            return {}
        found = unseen.cut_short(mark.positions.streams)
        if not is_preloaded and self._is_first_rank and mark.stamp:
            changed = unseen.changed_since(self._root, mark.stamp, self._follows)
            if not self._why_unseen:  # nobody expects the library under plain `python`, so name only the likely ones
                times = mark.stamp, _start_of_process()
                changed = [path for path in changed if unseen.seems_updated(path, times, mark.has_children)]
            found += [path for path in changed if path not in outcome.ours and path not in self.written]
        return dict.fromkeys(set(found) - but, reasons.NO_JOURNAL if is_preloaded else reasons.UNSEEN)

    def _drop(self, names: Mapping[str, str]) -> None:
        """Remove the files that this run has made under new names, and the directories that it has made for them."""
        for path in map(Path, filter(self._ours.__contains__, names)):
            with suppress(OSError):
                path.unlink()
                while str(path := path.parent) in self._ours:
                    path.rmdir()

    def _go_on(self, mark: OutputMark, names: Mapping[str, str], outcome: UndoOutcome) -> None:
        if self._recorder is not None:
            if not outcome.is_complete:
                own = (one.removeprefix(f"{self._root}/") for one in sorted(self._ours) if self._follows(one))
                with self._unrecorded(), suppress(OSError):
                    if records := [Change("emptied", START, "", path) for path in own]:
                        self._journal.logs.append(mark.segment, records)
            with self._unrecorded():
                self._leave_start()
                self._held.find(has_maps=True)
            self._record_loop()
        self._held.reopen(mark.positions, names)
        self.begin_loop()
        self._name_gaps()

    def _leave_start(self) -> None:
        """Remove the directory of this start. If no undo has looked after its copies, as on a full disk, keep them."""
        start, stash = self._places.start, self._journal.stash
        with suppress(OSError):
            if ChangeLogs(start).copies():
                start.rename(place := stash.place(Path(self._root, start.name)))
                self.report.warn(f"files that the setup code removed or overwrote are kept in {shown(place)}")
            else:
                shutil.rmtree(start)

    # ---- the end ----

    def leave_as_found(self, saved: OutputMark | None, meet: Meet) -> None:
        """Undo what the setup code has done to files, since the resume is refused. All ranks call this."""
        recorder, name = self._recorder, "" if saved is None else saved.journal
        self._held.find_all()
        with suppress(UsageError):
            self.flush()
        if meet("before the files of a refused launch are restored", bool(self._held.pinned)):
            # A mapping or a database would write into the restored file when its process exits.
            if self._is_first_rank:
                way_back.leave_to_resume("a file is mapped or open in a database")
            return
        if recorder is not None:
            self._held.close_libraries()
        with self._unrecorded():
            if recorder is not None:
                recorder.stop()
                self._held.disconnect()
            meet("when these files are closed", 0)
            if recorder is not None and saved is not None and name:
                journal = FileJournal(self._places.directory / name)
                left = way_back.undo_refused(journal, self._places, self._is_named, self._launch, saved.stamp)
                self.report.name(left, None)
            meet("when they have gone back", 0)
        if recorder is not None and self._places.start.exists():
            recorder.record_start(self._places.start)
        self.report.flush()

    def leave_to_resume(self) -> None:
        """Say what becomes of the files that the setup code has destroyed, as the job fails on its way."""
        with self._unrecorded(), suppress(OSError):
            if self._is_first_rank and ChangeLogs(self._places.start).copies():
                way_back.leave_to_resume("the job did not reach its saved step")

    def leave(self) -> None:
        """Note how this process leaves its files, since the job has stopped."""
        if self._recorder is not None:
            self.written.flush()
            self._recorder.settle_all()
        if self._leader is not None:
            with self._unrecorded():
                self.report.collect(self._journal)

    def leave_at_exit(self) -> None:
        """Do the same where no library sees the program close them."""
        if self._recorder is not None and self._config is not None:
            with self._unrecorded():
                self._held.find(has_maps=False)
            self._recorder.settle(but={one.path for one in self._held.descriptors})

    def conclude(self) -> None:
        """Follow up on the last undo when the program has ended on all ranks, and list the outputs for a proof."""
        if self._leader is None or self._config is None:
            return
        with self._unrecorded():
            self._leader.conclude(
                self.mark.segment, [one for one in self._places.starts() if one != self._places.start]
            )
            if self._config.proof is not None:
                with suppress(OSError, DamagedJournal):
                    outputs = self._journal.outputs(self._is_named)
                    Path(self._config.proof, f"outputs.{secrets.token_hex(4)}").write_text(json.dumps(outputs))
        self.report.flush()

    def finish(self) -> None:
        """Remove what is no longer needed, since the job has finished. One with checkpoints may get more steps."""
        if self._recorder is None or self._config is None:
            return
        with self._unrecorded():
            if self._leader is not None:
                self._leader.finish()
            if self._config.checkpoint is None:
                self._recorder.stop()
                self._places.clear()
            self._places.remove_empty()


def _naming(paths: set[str], state: LoopState) -> dict[str, tuple[str, int]]:
    """Return the values of a state that name one of some files, each as the real path and its own digest."""
    found, names = {}, set(map(os.path.basename, paths))
    for variable, entry in state.entries().items() if paths else ():
        value = entry.slot.value
        if isinstance(value, str | Path) and os.path.basename(value) in names and os.path.realpath(value) in paths:
            found[variable] = os.path.realpath(value), entry.digest
    return found


def _start_of_process() -> int:
    """Return when this process began, in nanoseconds since 1970."""
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + ticks * 10**9 // os.sysconf("SC_CLK_TCK")
