"""Bring a rank's output files back to the boundary at which its job resumes.

`OutputFiles` is the interface between `taskgraph.steps` and the rest of this package. It adds the rollback, in which
it coordinates the ranks, to the recording of `files.py`.

A file can be restored from two sources. The journal covers the paths that it follows, and one rank, its leader, rolls
them back for all ranks. In addition, each rank's snapshot contains the small files that its setup code opened
(`written_files.py`) and its temporary files (`temporaries.py`), which can be restored without a journal. Files that
neither source can restore are reported (`report.py`).
"""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path

from taskgraph.config import Config
from taskgraph.core.checkpoints.heartbeat import may_be_running
from taskgraph.core.system.host_answers import once_on_host
from taskgraph.core.system.invocation import with_moves
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.errors import UsageError
from taskgraph.loops.outputs import reasons, unseen, way_back
from taskgraph.loops.outputs.ahead import FilesAhead
from taskgraph.loops.outputs.files import Meet, OutputMark, RecordedFiles, start_of_process
from taskgraph.loops.outputs.journal import Destination, FileJournal
from taskgraph.loops.outputs.logs import ChangeLogs
from taskgraph.loops.outputs.records import (
    LOOP,
    START,
    Change,
    Progress,
    is_within,
)
from taskgraph.loops.outputs.relocation import Relocation
from taskgraph.loops.outputs.report import listed, shown
from taskgraph.loops.outputs.start import ProgramStart
from taskgraph.loops.outputs.temporaries import SavedTemporary
from taskgraph.loops.outputs.way_back import UndoOutcome
from taskgraph.loops.outputs.written_files import Contents
from taskgraph.state.objects.reopened import connect_restored
from taskgraph.state.outputs.emptied import size_of
from taskgraph.state.outputs.file_events import listeners
from taskgraph.state.registry.gaps import Gap, note_gap
from taskgraph.state.saving.edits import Start
from taskgraph.state.saving.snapshot import LoopState


class OutputFiles(RecordedFiles):
    """Records the program's changes to files, and rolls the files back to a boundary."""

    def __init__(self, start: ProgramStart) -> None:
        super().__init__(start)
        # Maps the path of an open file to the path that it had at the saved boundary (see `pairing_streams`).
        self._paired: dict[str, str] = {}
        self._ahead: FilesAhead | None = None
        self._reached: Progress | None = None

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

    def note_progress(self, reached: Progress, until: Progress) -> None:
        """See `RecordedFiles.note_progress`."""
        self._reached = self._reached or reached
        if self._ahead is not None and reached != self._reached:
            self._ahead.is_first_step = False
        super().note_progress(reached, until)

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
                times = mark.stamp, start_of_process()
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
            why in (reasons.UNSEEN, reasons.TEMPORARY) and mark.stamp < os.stat(path).st_mtime_ns < start_of_process()
        )
    return False


def _may_be_running(config: Config) -> bool:
    """Return whether another launch of a job may be running, judging by the heartbeats beside its checkpoints."""
    attempt = SupervisedAttempt.of(config.supervised)
    return config.checkpoint is not None and not (attempt and attempt.number) and may_be_running(config)
