"""Record a rank's changes to its output files, from the first loop to the end of the job.

`RecordedFiles` starts the journal, and flushes the files and begins a new segment at each boundary. Its subclass in
`restore.py` rolls them back.

A file is *ours* if the job has created or emptied it, or if ``outputs=`` lists it. A rollback removes content only from
such files. The package's docstring defines the other terms.
"""

from __future__ import annotations

import json
import os
import secrets
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from taskgraph.config import Config
from taskgraph.core.checkpoints.default_folder import folder, saves_work
from taskgraph.core.checkpoints.place import locate
from taskgraph.core.system.child_usage import CHILD_USAGE
from taskgraph.core.system.once import shared_logger
from taskgraph.core.system.origin import frame_of_program, own_work
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.data_classes import NamedTuple
from taskgraph.launch.preload import LIBRARY
from taskgraph.loops.outputs import reasons, way_back
from taskgraph.loops.outputs.compaction import condensed
from taskgraph.loops.outputs.held_files import HeldFiles, Positions
from taskgraph.loops.outputs.journal import FileJournal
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
from taskgraph.loops.outputs.report import FileReport, describe_salvage, listed, shown
from taskgraph.loops.outputs.start import ProgramStart
from taskgraph.loops.outputs.syncing import Syncer
from taskgraph.loops.outputs.temporaries import may_be_of_other_rank
from taskgraph.loops.outputs.written_files import Contents
from taskgraph.notices import say
from taskgraph.state.outputs import locks
from taskgraph.state.outputs.emptied import size_of
from taskgraph.state.outputs.program import PROGRAM
from taskgraph.state.outputs.scope import HOME
from taskgraph.state.registry.gaps import Gap, note_gap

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


class RecordedFiles:
    """Records the program's changes to files, and marks the boundaries to which they can be rolled back.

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
        self.report = FileReport()
        self._spent_ns = self._of_children = 0

    @property
    def _recorder(self) -> FileRecorder | None:
        return self._start.recorder

    # ---- before the loop ----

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
        born = -meet("at the start of the journal", -(start_of_process() // 1000)) * 1000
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
        self._start.on_append = self._follow_if_temporary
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
        for one in (one for one in self._held.descriptors if self._follows(one.path)):
            if recorder.is_preloaded:
                blind_from = one.offset if recorder.flush(one.fd) and not one.flags & os.O_APPEND else None
            else:
                blind_from = 0 if one.flags & (os.O_RDWR | os.O_APPEND) == os.O_RDWR else None
            recorder.hold(one.path, one.fd, blind_from)
        for path, fd in self.written.appending().items():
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

    # ---- the end ----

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


def start_of_process() -> int:
    """Return when this process began, in nanoseconds since 1970."""
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    return time.time_ns() - time.clock_gettime_ns(time.CLOCK_BOOTTIME) + ticks * 10**9 // os.sysconf("SC_CLK_TCK")
