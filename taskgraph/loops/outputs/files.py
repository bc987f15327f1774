"""Keep a rank's output files consistent with its snapshots, from the first loop to the end of the job.

`OutputFiles` is the interface between `taskgraph.steps` and the rest of this package. It starts the journal, flushes
the files and begins a new segment at each boundary, and coordinates the ranks during a rollback.

A file can be restored from two sources. The journal covers the paths that it follows, and one rank, its leader, rolls
them back for all ranks. In addition, each rank's snapshot contains the small files that its setup code opened
(`written_files.py`) and its temporary files (`temporaries.py`), which can be restored without a journal. Files that
neither source can restore are reported (`report.py`).

A file is *ours* if the job has created or emptied it, or if ``outputs=`` lists it. A rollback removes content only from
such files. The package's docstring defines the other terms.
"""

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
from taskgraph.core.checkpoints.default_folder import folder, saves_work
from taskgraph.core.checkpoints.heartbeat import may_be_running
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.system.child_usage import CHILD_USAGE
from taskgraph.core.system.host_answers import once_on_host
from taskgraph.core.system.invocation import with_moves
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import frame_of_program, own_work
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import UsageError
from taskgraph.launch.preload import LIBRARY
from taskgraph.loops.outputs import reasons, unseen, way_back
from taskgraph.loops.outputs.ahead import FilesAhead
from taskgraph.loops.outputs.compaction import condensed
from taskgraph.loops.outputs.held_files import HeldFiles, Positions
from taskgraph.loops.outputs.journal import Destination, FileJournal
from taskgraph.loops.outputs.leader import JournalLeader
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.ownership import Ownership
from taskgraph.loops.outputs.recorder import FileRecorder
from taskgraph.loops.outputs.records import (
    COMMIT,
    LOOP,
    START,
    Change,
    DamagedJournal,
    Progress,
    born_of,
    is_within,
)
from taskgraph.loops.outputs.relocation import Relocation
from taskgraph.loops.outputs.report import FileReport, describe_salvage, listed, shown
from taskgraph.loops.outputs.start import ProgramStart
from taskgraph.loops.outputs.syncing import Syncer
from taskgraph.loops.outputs.temporaries import SavedTemporary, may_be_of_other_rank
from taskgraph.loops.outputs.way_back import UndoOutcome
from taskgraph.loops.outputs.written_files import MOST_BYTES, Contents
from taskgraph.notices import say
from taskgraph.state.objects.reopened import connect_restored
from taskgraph.state.outputs import locks
from taskgraph.state.outputs.emptied import size_of
from taskgraph.state.outputs.file_events import listeners
from taskgraph.state.outputs.program import PROGRAM
from taskgraph.state.outputs.scope import HOME
from taskgraph.state.registry.gaps import Gap, note_gap
from taskgraph.state.saving.edits import Start
from taskgraph.state.saving.snapshot import LoopState

Meet = Callable[[str, int], int]
"""A barrier for all ranks. Takes a description of the place and a number, and returns the maximum of all numbers."""

_MOST_NAMES = 20
_NO_FILES = "/dev/", "/proc/", "/sys/"

log = shared_logger(__name__)


class OutputMark(NamedTuple):
    """What a snapshot stores about the output files, apart from the content of the small ones.

    Attributes
    ----------
    root, journal, segment
        The working directory, the name of the journal in it, and the segment that begins at this boundary.
    positions
        The positions in the rank's open files.
    names
        A sample of the files that the job has changed, for the warning if the journal is lost. Only the journal's
        leader collects them.
    launch, stamp
        The id of the launch that took this snapshot, and the snapshot's timestamp.
    shared
        The files that this rank writes, but that neither the journal nor the snapshot can roll back: they are not ours,
        and lie in a directory that the journal does not follow.
    has_children
        Whether child processes have run since the job began.
    temporaries
        The rank's temporary files and directories, each a `SavedTemporary` as a plain tuple.
    appended
        The files of `ProgramStart.appended` that have content.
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
    appended: tuple[str, ...] = ()


class OutputFiles:
    """Records the program's changes to files, and rolls the files back to a boundary.

    Attributes
    ----------
    written
        The small files whose content the snapshots contain.
    mark
        The `OutputMark` of the latest boundary.
    report
        Collects and prints the files that may differ from those of a failure-free run.
    """

    def __init__(self, start: ProgramStart) -> None:
        self._start = start
        self.written, self._root, self._places = start.written, start.root, start.places
        self._follows, self._is_named, self._unrecorded = start.follows, start.is_named, start.unrecorded
        self._temporaries = temporaries = start.temporaries
        self._held = HeldFiles(lambda path: path not in start.appended and (self._follows(path) or path in temporaries))
        # Maps the path of an open file to the path that it had at the saved boundary (see `pairing_streams`).
        self._paired: dict[str, str] = {}
        self._committed: set[str] = set()
        self.mark = OutputMark(self._root)
        self._config: Config | None = None
        self._ours: set[str] = set()
        self._not_ours: set[str] = set()
        # The files that the setup code has destroyed without a copy, because this launch was not expected to resume.
        self._unkept: set[str] = set()
        self._launch = 0
        self._new_journal = ""
        self._is_first_rank = True
        self._is_elected = self._has_asked = self._has_checkpoints_here = False
        self._leader: JournalLeader | None = None
        self._syncer: Syncer | None = None
        self._ahead: FilesAhead | None = None
        self._reached: Progress | None = None
        self.report = FileReport()
        self._spent_ns = self._of_children = 0

    @property
    def _recorder(self) -> FileRecorder | None:
        return self._start.recorder

    # ---- before the loop ----

    def ask(self, config: Config, *, will_resume: bool) -> None:
        """Handle a call of `taskgraph.resuming`. If the job will resume, roll the files back early, before the loop.

        The setup code that follows then finds the files as they were at the journal's newest boundary.
        """
        self._has_asked = True
        if self._recorder is not None and config.outputs and will_resume:
            with self._unrecorded():
                self._configure(config)
                journals = once_on_host(("journals of", config.name, config.checkpoint), self._places.journals)
                for journal in map(FileJournal, journals):
                    way_back.roll_back_early(journal, self._places, self._is_named, lambda: _may_be_running(config))

    def configure(self, config: Config) -> None:
        """Apply the options of the job that is about to start. Stop recording if it will never roll files back."""
        self._start.take_job()
        self._config, self.report.is_strict = config, bool(config.strict)
        if self._recorder is not None and not (config.outputs and self._can_resume):
            self._start.end()
            if self._recorder.keeps_start and not (self._places.has_journals or self._recorder.settings.is_relaunch):
                self._places.end_start()
            self._start.recorder = None
        with self._unrecorded():
            self._configure(config)

    def _configure(self, config: Config) -> None:
        own = [config.proof, config.directory, config.record, (config.has_default_checkpoint and str(folder())) or None]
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
        logs = self.report.logs = [one.path for one in self._held.of_libraries if one.is_log]
        self.written.begin_loop(logs)
        self._ours.update(logs)

    def start(self, meet: Meet, *, resumes: bool, is_first_rank: bool = True) -> None:
        """Agree on an id for this launch, and begin a new journal unless the job resumes. All ranks call this."""
        self._is_first_rank, self._places.resumes = is_first_rank, resumes
        records, self._of_children = self._claim_setup_files(), CHILD_USAGE.of_program()
        why_not = self._start.why_not or self._why_unseen
        # The largest random number becomes the launch's id. Bit 48 lets a rank win that has a problem to report.
        own = secrets.randbits(48) | bool(why_not) << 48
        self._launch = meet("at the start of the job", own)
        if why_not and own == self._launch and self._can_resume:  # only the winner warns
            log.warning("not all files are rolled back after a failure: %s", why_not)
        # The job's birth is the earliest start of any rank, found as the maximum of the negated times. They are passed
        # in microseconds, because `meet` carries only 53 bits.
        born = -meet("at the start of the journal", -(_start_of_process() // 1000)) * 1000
        self._new_journal = self._places.new_name(self._launch, meet("at its name", self._places.command), born)
        if not resumes:
            self._begin_anew(records, meet)
            self._report_gaps()
        elif self._recorder is not None and self._places.is_writable:
            self._keep_copies_until_resume()

    def _keep_copies_until_resume(self) -> None:
        """Make the journal copy all that the program destroys from now until it reaches the saved step.

        That includes the code between earlier loops. If this launch was not expected to resume when taskgraph was
        imported, no copies were made so far. In that case, start making them, and note which files are already lost.
        """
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
        """The warning for a rank of ``taskgraph run`` that lacks the preloaded library, or else an empty string."""
        if self._recorder is None or self._recorder.is_preloaded or not (self._config and self._config.supervised):
            return ""
        return (
            f"writes from compiled code cannot be tracked, because {LIBRARY.name} is not in LD_PRELOAD. If the ranks "
            f"run in a container, set LD_PRELOAD={LIBRARY} within it"
        )

    def _claim_setup_files(self) -> list[Change]:
        """Note the files that the setup code has created or emptied as ours, and return records that say so."""
        ownership = Ownership()
        with self._unrecorded():
            for record in self._recorder.records_of_start() if self._recorder else ():
                # These records lack the other ranks' writes, so a changed size or time must not count as an outside
                # writer's.
                ownership.forget_state(record.paths[-1])
                ownership.take(record)
        paths = {path for path, one in ownership.files.items() if one.is_ours}
        paths |= {one.removeprefix(f"{self._root}/") for one in self.written.emptied if self._follows(one)}
        self._ours.update(os.path.join(self._root, path) for path in paths)
        return [Change("emptied", START, "", path) for path in sorted(paths)]

    def _begin_anew(self, records: list[Change], meet: Meet) -> None:
        """Begin a new journal with `records`, and remove what earlier runs of this job have left."""
        self.mark = OutputMark(self._root, self._new_journal)
        if self._recorder is not None and self._is_first_rank:
            with self._unrecorded(), suppress(OSError):
                self._keep_previous_run()
                self._keep_earlier_starts()
            self._start.end()
            with self._unrecorded(), suppress(OSError):
                self._places.clear(but=self.mark.journal)
        meet("before the journal begins", 0)
        if self._recorder is not None:
            self._start.end()
            with self._unrecorded(), suppress(OSError):
                if self._places.needs_clearing:  # as on a disk that the first rank does not see
                    self._places.clear(but=self.mark.journal)
                if records:
                    self._journal.logs.append(0, records)
            self._record_loop()

    def _keep_previous_run(self) -> None:
        """If this job starts over after a finished run, save that run's files which the setup code has destroyed."""
        assert self._config is not None
        journal = self._journal
        # A journal without a birth time in its name has an older format, which has no "finished" marker either. Assume
        # that its run has finished.
        if any(os.path.exists(one / "finished") or not born_of(one.name) for one in self._places.journals()):
            journal.previous.begin()
            say(f"files of the finished run that this one overwrites are kept in {shown(journal.previous.directory)}")
        for logs in map(ChangeLogs, self._places.starts()):
            journal.keep_previous(logs.spans(), self._config.outputs_limit_mb << 20, logs)

    def _keep_earlier_starts(self) -> None:
        """Stash what earlier launches' setup code has destroyed, since the job starts afresh and will not undo it.

        This concerns launches that were refused or that failed before their loop. It also concerns this launch if it is
        a relaunch that has found no saved state. Only in a first launch can we assume that the user wants the setup
        code to overwrite existing files.
        """
        assert self._config is not None
        attempt, journal = SupervisedAttempt.of(self._config.supervised), self._journal
        is_relaunch = attempt is not None and attempt.number > 0
        starts = [start for start in self._places.starts() if is_relaunch or start != self._places.start]
        say(*describe_salvage({path for start in starts for path in journal.keep_destroyed(start)}, journal))

    def _record_loop(self) -> None:
        """Switch the recorder to the job's journal, beginning with the segment of `mark`."""
        assert self._recorder is not None
        assert self._config is not None
        recorder, journal = self._recorder, self._journal
        recorder.settings.born_ns = born_of(self.mark.journal)
        recorder.settings.previous = os.fsencode(journal.previous.directory)
        recorder.record_loop(journal.directory, self.mark.segment, self._config.outputs_limit_mb << 20)
        self._syncer = Syncer(recorder.own_logs, self._unrecorded)
        for one in (*self._held.mapped, *(one.path for one in self._held.descriptors)):
            if one in self._not_ours:
                recorder.disown(one)
        self._start.follow_appended(self.mark.appended)
        self._start.on_append, self._start.on_update = self._follow_if_temporary, self._follow_if_small
        self._record_open_files()

    def _follow_if_temporary(self, path: str) -> None:
        """Let the journal track a file in a temporary directory that a step appends to, unless snapshots have it."""
        with own_work():
            path = os.path.realpath(path)
            is_covered = self._follows(path) or self._is_ours(path) or path in self._temporaries
            is_wanted = not is_covered and PROGRAM.scope().is_temporary(path) and not path.startswith(_NO_FILES)
            is_wanted = is_wanted and not may_be_of_other_rank(path)
        if is_wanted and (path in self.written or frame_of_program() is not None):
            self._start.follow_appended([path])

    def _follow_if_small(self, path: str) -> None:
        """Let the journal roll back an older file that a step may read and overwrite, unless copies cost too much."""
        assert self._recorder is not None
        with own_work():
            path = os.path.realpath(path)
            is_wanted = self._follows(path) and not self._is_ours(path) and 0 <= size_of(path) <= MOST_BYTES
        if is_wanted:
            self._start.follow_updated(path)
            self._recorder.note("updated", path)

    def _report_gaps(self) -> None:
        """Report the open files that a resume could not restore."""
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
        """Record this thread's writes within the context as those of `taskgraph.on_commit`, which are never undone.

        `has_calls` says whether any such calls may run. If so, streams are flushed on entry and on exit, so that
        buffered data is attributed to the code that wrote it.
        """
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
        """Flush all open output files for a boundary. All ranks call this.

        Raises
        ------
        UsageError
            A library cannot flush its file at this moment, so the snapshot has to be postponed.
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
        """Return the current content of the small files that go into a snapshot."""
        self.written.flush()
        if self._config is None or not self._config.outputs:
            return {}
        with own_work():
            return self.written.take(self._is_ours, self._follows)

    def clock(self) -> int:
        """Return the current time in microseconds, on the adjusted clock that timestamps this rank's records."""
        return (time.time_ns() + (self._recorder.settings.clock_ns if self._recorder else 0)) // 1000

    def advance(self, boundary: int, latest: int = 0, is_in_state: Callable[[str], bool] | None = None) -> OutputMark:
        """Begin the next segment, and return the mark for the snapshot. All ranks must have flushed, and be waiting.

        Parameters
        ----------
        boundary
            The number of the boundary.
        latest
            The largest `clock` of all ranks when they began to wait. If this rank's clock is still behind that value,
            it is set forward, so that new records sort after all records of the previous segment.
        is_in_state
            Returns whether a file name occurs in the saved variables. It is None if the program has ended, and
            temporary files are then not saved.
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
            appended=tuple(path for path in self._start.appended if size_of(path) > 0),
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
            if self._syncer is not None:
                self._syncer.note_boundary(previous)
            self._elect()
            if self._leader is not None:
                begun = self._journal.begin(self.mark.segment, previous, recorder.settings.rank_process)
                self.mark = self.mark._replace(names=tuple(dict.fromkeys([*begun, *self.mark.names]))[:_MOST_NAMES])
                self._leader.trimmer.note(self.mark.segment)
        recorder.begin_segment(self.mark.segment)
        with recorder.phase(LOOP):
            self._record_open_files()
        if recorder.settings.failures:
            remedy = "Start the job in a directory with free space, or pass outputs=False"
            note_gap(Gap(HOME, "a directory that cannot be written, so output files cannot be rolled back", remedy))
        return self.mark

    def _shared(self) -> tuple[str, ...]:
        if self._config is None or not self._config.outputs or self._recorder is None:
            return ()
        return tuple(path for path in self.written.changed() if not (self._follows(path) or self._is_ours(path)))

    def note_progress(self, reached: Progress, until: Progress) -> None:
        """Note that all ranks have reached `reached`, and will next synchronize at `until`.

        Once the job is past the point of its failure, the leader puts back the files that were not created again.
        """
        self._reached = self._reached or reached
        if self._ahead is not None and reached != self._reached:
            self._ahead.is_first_step = False
        if self._recorder is None:
            return
        self._recorder.settings.loop, self._recorder.settings.step = until
        if self._leader is not None and self._leader.due is not None and self._leader.due <= reached:
            with self._unrecorded():
                self._leader.put_back(self.mark.segment)
            self.report.flush()

    def sync(self) -> None:
        """Sync the files that this rank has changed to disk. The checkpoint thread calls this before it writes."""
        if self._syncer is None:
            return
        if failed := self._syncer.sync(Path(self._root), self.mark.segment):
            outputs = [str(path) for path in failed if HOME not in path.parts and not path.is_dir()]
            with self._unrecorded():
                self.report.name(dict.fromkeys(outputs or [HOME], reasons.UNSYNCED), self._journal)
            self.report.flush()

    def _elect(self) -> None:
        """Take part in the election of the journal's leader, once, as soon as the journal's directory exists."""
        if self._recorder is not None and not self._is_elected and self._journal.directory.exists():
            assert self._config is not None
            self._is_elected = True
            if self._journal.elect(self._launch):
                self._leader = JournalLeader(self._journal, self._config, self._recorder, self.report)
                way_back.mark_as_running(self._journal)

    def _record_open_files(self) -> None:
        """Record the files that are open as a segment begins, and copy the bytes that unseen writes may overwrite.

        The library does not see writes through C streams or mappings. Unless it is preloaded, it sees no writes at all.
        """
        assert self._recorder is not None
        recorder = self._recorder
        for path in self.written.open_in("r"):
            self._follow_if_small(path)
        for one in (one for one in self._held.descriptors if self._follows(one.path)):
            if recorder.is_preloaded:
                blind_from = one.offset if recorder.flush(one.fd) and not one.flags & os.O_APPEND else None
            else:
                may_overwrite = one.flags & (os.O_RDWR | os.O_APPEND) == os.O_RDWR
                # A database must not pass for a file that has only grown.
                is_undone = self._is_ours(one.path) or one.path in self._start.updated
                blind_from = 0 if may_overwrite and (is_undone or one.path not in self.written) else None
            recorder.hold(one.path, one.fd, blind_from)
        for path, fd in self.written.open_in("a").items():
            self._follow_if_temporary(path)
            if path in self._start.appended:
                recorder.hold(path, fd, None)
        for path in filter(self._follows, self._held.mapped):
            recorder.hold(path, -1, 0)
        for file in self._held.of_libraries:
            if self._follows(file.path):
                recorder.note("drained", file.path)

    def spent_s(self) -> float:
        """Return the seconds spent on copying old content into the journal since the last call."""
        before, self._spent_ns = self._spent_ns, self._recorder.settings.spent_ns if self._recorder else 0
        return (self._spent_ns - before) / 1e9

    # ---- resuming ----

    def written_by_steps(self, paths: Iterable[str]) -> set[str]:
        """Return the members of `paths` that the loops of earlier launches have changed, according to the journal."""
        with self._unrecorded(), suppress(OSError):
            if self._config is not None and self._config.check is not None:  # it also asks while steps write files
                changed = self._changed_by_steps()
            else:
                question = "changed by steps", self._places.directory, self.mark.journal, self.mark.segment
                changed = once_on_host(question, self._changed_by_steps)
            return {path for path in paths if os.path.realpath(path) in changed}
        return set()

    def _changed_by_steps(self) -> set[str]:
        changed: set[str] = set()
        for logs in map(ChangeLogs, self._places.journals()):
            files = logs.ownership(logs.spans(), is_strict=False).files
            changed.update(os.path.join(self._root, path) for path, one in files.items() if one.is_changed)
        return changed

    def relocation(self, saved: OutputMark | None) -> Relocation | None:
        """Return the change of working directory if the run was copied or moved since the mark `saved`.

        Return None if the directory is the same, or if the job is merely started from another directory. A run counts
        as moved only if its checkpoints or its journal are in the new directory, and neither directory contains the
        other.
        """
        if saved is None or is_within(self._root, saved.root) or is_within(saved.root, self._root):
            return None
        is_here = self._has_checkpoints_here or (self._places.directory / saved.journal).exists()
        return Relocation(saved.root, self._root, self.written) if is_here else None

    def fill_temporaries(self, saved: OutputMark | None) -> dict[str, str]:
        """Restore the saved content into the temporary files and directories that the setup code has created again.

        Return a mapping from their saved paths to their new paths.
        """
        if saved is None or self._recorder is None:
            return {}
        temporaries = [SavedTemporary(*one) for one in saved.temporaries]
        with self._unrecorded():
            self._temporaries.fill(temporaries, [*self._held.mapped, *(one.path for one in self._held.descriptors)])
        return self._temporaries.moves(temporaries)

    @contextmanager
    def pairing_streams(self, saved: OutputMark | None, state: LoopState, start: bytes) -> Iterator[None]:
        """Match newly named open files to their predecessors, by watching variables while the context restores them.

        The setup code may open a file under a new name in each launch, and keep that name in a variable. If restoring
        `state` changes the variable to the name of a file that was open at the boundary `saved`, the two files are
        paired. `restore` then redirects the open descriptor to the earlier file.

        `start` is the encoded `Start` of the loop, with a digest of each variable as the loop first began. A variable
        is ignored if the steps had changed it, since it then no longer names the file that the setup code opened.
        """
        then = set(saved.positions.paths if saved else ())
        now = {one.path for one in self._held.descriptors if self._follows(one.path)}
        before = _variables_naming(now - then, state) if then - now else {}
        yield
        if before:
            began = Start.decode(start).values or {}
            for variable, (path, digest) in _variables_naming(then - now, state).items():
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
        """Roll the files back to a boundary. All ranks call this, after the saved state has been accepted.

        The ranks close their files, the leader undoes the journal, and each rank then restores files from its own
        snapshot and reopens its files. Barriers separate these phases.

        Parameters
        ----------
        saved
            The boundary's mark. None if the state was saved by a release without journals.
        contents
            The small files in this rank's snapshot.
        is_edited
            Whether the program has changed since the boundary.
        moves
            Maps the saved paths of temporary files to their paths in this launch.

        Returns
        -------
        list of str
            Messages about the undone changes, for the caller to print. Only the leader has any.

        Raises
        ------
        UsageError
            On a rank that knows of a spoiled file, if the job is strict.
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
                if is_missing and once_on_host(("setup logs", self._launch, self._places.start), self._has_setup_logs):
                    changed = (path for path, one in contents.items() if one[1])
                    self._journal.note_loss({*mark.names, *mark.positions.paths, *changed})
                self._journal.pin(self._held.pinned)
            # Let the first rank win the election. It prints the job's closing lines, and these include the leader's
            # warnings about files.
            if self._is_first_rank:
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
            self._remove_superseded(names)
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
            if self._leader is not None:
                self.report.collect(self._journal)
        self._resume_recording(mark, names, outcome)
        if self._ahead is not None:
            listeners.append(self._ahead.hear)
        self.report.enforce()
        self.report.flush()
        return messages

    def _has_setup_logs(self) -> bool:
        return any(ChangeLogs(one).spans() for one in self._places.starts())

    def _restore_temporaries(self, mark: OutputMark, moves: Mapping[str, str]) -> dict[str, str]:
        return self._temporaries.restore(
            [SavedTemporary(*one) for one in mark.temporaries],
            self._held.mapped,
            self._journal.committed(),
            lambda path: with_moves(path, moves),
            is_copy=mark.root != self._root,
        )

    def _undo(self, mark: OutputMark, *, is_edited: bool) -> UndoOutcome | None:
        """Undo the journal and publish the outcome if this rank is the leader. Return None on other ranks."""
        self._elect()
        if self._leader is None:
            return None
        to = Destination(mark.segment, mark.launch, mark.stamp, mark.root != self._root, mark.names, is_edited)
        outcome = way_back.roll_back(self._journal, to, self._places, self._is_named, self._launch, self.report)
        way_back.publish(self._journal, self._launch, outcome)
        if self._journal.directory.exists():
            self._leader.after_undo(mark.stamp, mark.segment, outcome.of_threads, is_edited=is_edited)
        else:  # the unusable journal was moved to the stash, so its successor needs a new election
            self._leader, self._is_elected = None, False
        return outcome

    def _restore_contents(
        self, contents: Contents, mark: OutputMark, outcome: UndoOutcome, *, has_all: bool
    ) -> set[str]:
        """Restore from the snapshot the files that the journal has not rolled back.

        Report the files that neither source could restore, and return their paths. With `has_all`, also restore files
        that the snapshot does not mark as changed by the loop.
        """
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
        # Without the preloaded library, a file that compiled code has created looks like one from before the job.
        if self._recorder is not None and not self._recorder.is_preloaded:
            left |= {
                path: reasons.UNSEEN for path in held if left.get(path) == reasons.FOREIGN and path not in self.written
            }
        own = self._unseen(mark, outcome, but={*left, *own}) | own
        of_job = {} if self._leader is None else dict.fromkeys(outcome.salvaged, reasons.REPEATED) | left
        unkept = dict.fromkeys(self._unkept - contents.keys(), reasons.NO_JOURNAL)
        # Without records, a stream that continues elsewhere than at its saved offset is the only proof.
        displaced = (path for path, offset in mark.positions.streams if own.get(path) and size_of(path) != offset)
        spoiled = {*outcome.spoiled, *(path for path in displaced if own[path] != reasons.MISSING)}
        # The leader finds no such file if it lies on another host, where it has not been cut back.
        vanished = (path for path in mark.appended if left.get(path) == reasons.MISSING or size_of(path) <= 0)
        own |= dict.fromkeys(vanished, reasons.VANISHED)
        spoiled |= {path for path, why in own.items() if why == reasons.VANISHED}
        self.report.name(unkept | of_job | own, self._journal if self._recorder else None, spoiled)
        ahead = {path: left[path] for path in outcome.ahead if path in left}
        ahead |= {path: why for path, why in own.items() if _was_changed_since(path, why, mark)}
        self._watch_ahead({path: why for path, why in ahead.items() if path not in self._held.mapped})
        return {*left, *(path for path, why in own.items() if why)}

    def _watch_ahead(self, files: Mapping[str, str]) -> None:
        def spoil(path: str, why: str) -> None:
            if self.report.is_strict:
                with self._unrecorded():
                    self.report.name({path: why}, self._journal if self._recorder else None, {path})
                self.report.enforce()

        if files:
            self._ahead = FilesAhead(files, spoil)

    def _unseen(self, mark: OutputMark, outcome: UndoOutcome, but: set[str]) -> dict[str, str]:
        """Return the files whose changes the journal may have missed, with the reason, except those in `but`."""
        is_preloaded = self._recorder is not None and self._recorder.is_preloaded
        if is_preloaded and outcome.is_complete:
            return {}
        found = unseen.cut_short(mark.positions.streams)
        if not is_preloaded and self._is_first_rank and mark.stamp:
            changed = unseen.changed_since(self._root, mark.stamp, self._follows)
            # Under plain `python` the library is never preloaded. Warning about every changed file would be noise
            # there, so list only the files that the job has probably updated.
            if not self._why_unseen:
                times = mark.stamp, _start_of_process()
                changed = [path for path in changed if unseen.seems_updated(path, times, mark.has_children)]
            found += [path for path in changed if path not in outcome.ours and path not in self.written]
        return dict.fromkeys(set(found) - but, reasons.NO_JOURNAL if is_preloaded else reasons.UNSEEN)

    def _remove_superseded(self, names: Mapping[str, str]) -> None:
        """Remove the newly named files in `names`, whose descriptors now write to the earlier files.

        Also remove the directories that this launch has created for them, if these are now empty.
        """
        for path in map(Path, filter(self._ours.__contains__, names)):
            with suppress(OSError):
                path.unlink()
                while str(path := path.parent) in self._ours:
                    path.rmdir()

    def _resume_recording(self, mark: OutputMark, names: Mapping[str, str], outcome: UndoOutcome) -> None:
        """After a rollback, start recording the loop again, and let the libraries reopen their files."""
        if self._recorder is not None:
            if not outcome.is_complete:
                own = (one.removeprefix(f"{self._root}/") for one in sorted(self._ours) if self._follows(one))
                with self._unrecorded(), suppress(OSError):
                    if records := [Change("emptied", START, "", path) for path in own]:
                        self._journal.logs.append(mark.segment, records)
            with self._unrecorded():
                once_on_host(("removal", self._launch, self._places.start), self._remove_start_directory)
                self._held.find(has_maps=True)
            self._record_loop()
        self._held.reopen(mark.positions, names)
        self.begin_loop()
        self._report_gaps()

    def _remove_start_directory(self) -> None:
        """Remove this launch's start directory, or move it to the stash if it still contains copies.

        Copies remain if no rollback has used them, as on a full disk. They may be all that is left of some files.
        """
        start, stash = self._places.start, self._journal.stash
        with suppress(OSError):
            if ChangeLogs(start).copies():
                start.rename(place := stash.place(Path(self._root, start.name)))
                self.report.warn(f"files that the setup code removed or overwrote are kept in {shown(place)}")
            else:
                shutil.rmtree(start)

    # ---- the end ----

    def undo_setup_code(self, saved: OutputMark | None, meet: Meet) -> None:
        """Undo the setup code's changes to files, because the resume was refused. All ranks call this."""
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
        """Tell the user that the next resume will restore the files that the setup code has destroyed.

        Call this if the job fails before it reaches its saved step.
        """
        with self._unrecorded(), suppress(OSError):
            if self._is_first_rank and ChangeLogs(self._places.start).copies():
                way_back.leave_to_resume("the job did not reach its saved step")

    def leave(self) -> None:
        """Record the final size and modification time of each open file, because the job is stopping.

        The next resume compares the files with these records, to detect changes by anyone else.
        """
        if self._recorder is not None:
            self.written.flush()
            self._recorder.settle_all()
        if self._leader is not None:
            with self._unrecorded():
                self.report.collect(self._journal)

    def leave_at_exit(self) -> None:
        """At exit, record the final size and modification time of the files that the program has closed.

        Without the preloaded library, closing a file leaves no record, because Python has no audit event for it.
        """
        if self._recorder is not None and self._config is not None:
            with self._unrecorded():
                self._held.find(has_maps=False)
            self._recorder.settle(but={one.path for one in self._held.descriptors})

    def conclude(self) -> None:
        """Follow up on the last rollback, once the program has ended on all ranks.

        Under ``taskgraph chaos``, also write the list of outputs to the directory `proof`, so that it can compare them.
        """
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

    def discard_unless_saved(self) -> None:
        """At the end of the program, remove the journal if no launch can resume its job."""
        is_over = self._config is not None and not (self._config.supervised or saves_work(self._config))
        if self._recorder is not None and self._is_first_rank and is_over:
            with self._unrecorded():
                self._recorder.stop()
                self._places.clear()
                self._places.remove_empty()

    def finish(self) -> None:
        """Clean up after the job has finished.

        A job with ``checkpoint=`` keeps its journal, because a later run may extend it by more steps.
        """
        if self._recorder is None or self._config is None:
            return
        with self._unrecorded():
            if self._leader is not None:
                self._leader.finish()
            # Cleaning up lists directories. Other ranks leave it to these two, unless they get there first.
            cleans = self._is_first_rank or self._leader is not None
            if self._config.given_checkpoint is None:
                self._recorder.stop()
                if cleans := cleans or self._places.retire(self.mark.journal):
                    self._places.clear()
            if cleans or self._places.vacate():
                self._places.remove_empty()


def _variables_naming(paths: set[str], state: LoopState) -> dict[str, tuple[str, int]]:
    """Return the variables of `state` that name one of `paths`, each with the real path and the value's digest."""
    found, names = {}, set(map(os.path.basename, paths))
    for variable, entry in state.entries().items() if paths else ():
        value = entry.slot.value
        if isinstance(value, str | Path) and os.path.basename(value) in names and os.path.realpath(value) in paths:
            found[variable] = os.path.realpath(value), entry.digest
    return found


def _was_changed_since(path: str, why: str, mark: OutputMark) -> bool:
    """Return whether a file of which the journal has no records was changed between a boundary and this launch."""
    with suppress(OSError):
        return (
            why in (reasons.UNSEEN, reasons.TEMPORARY) and mark.stamp < os.stat(path).st_mtime_ns < _start_of_process()
        )
    return False


def _start_of_process() -> int:
    """Return when this process began, in nanoseconds since 1970."""
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + ticks * 10**9 // os.sysconf("SC_CLK_TCK")


def _may_be_running(config: Config) -> bool:
    """Return whether another launch of a job may be running, judging by the heartbeats beside its checkpoints."""
    attempt = SupervisedAttempt.of(config.supervised)
    return config.checkpoint is not None and not (attempt and attempt.number) and may_be_running(config)
