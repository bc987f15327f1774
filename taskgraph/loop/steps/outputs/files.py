"""The output files of this process, from the import of taskgraph to the end of its job."""

from __future__ import annotations

import json
import logging
import os
import secrets
import shutil
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from pathlib import Path
from typing import Any, NamedTuple

from taskgraph.backends.checkpoint_place import locate
from taskgraph.backends.mpi_finalize import is_job_running
from taskgraph.config import Config, from_environment
from taskgraph.errors import UsageError
from taskgraph.loop.state.gaps import Gap, note_gap
from taskgraph.loop.state.origin import own_work
from taskgraph.loop.steps.outputs import way_back
from taskgraph.loop.steps.outputs.held_files import HeldFiles, Positions
from taskgraph.loop.steps.outputs.journal import HOME, FileJournal
from taskgraph.loop.steps.outputs.ownership import Ownership
from taskgraph.loop.steps.outputs.places import JournalPlaces
from taskgraph.loop.steps.outputs.recorder import PAUSED, FileRecorder, scope
from taskgraph.loop.steps.outputs.records import COMMIT, LOOP, START, Change, DamagedJournal, is_within
from taskgraph.loop.steps.outputs.relocation import Relocation
from taskgraph.loop.steps.outputs.trimming import Trimmer
from taskgraph.loop.steps.outputs.way_back import UndoOutcome, listed
from taskgraph.loop.steps.outputs.written_files import Contents, WrittenFiles

Meet = Callable[[str, int], int]
"""Waits for all ranks at a place, and returns the largest of their numbers."""

_NAMES = 20

log = logging.getLogger(__name__)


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
    """

    root: str = ""
    journal: str = ""
    segment: int = 0
    positions: Positions = Positions()
    names: tuple[str, ...] = ()


class OutputFiles:
    """Records the changes to the files of the program, and takes them back to a boundary.

    Attributes
    ----------
    written
        The files that snapshots contain.
    mark
        That of the last boundary.
    """

    def __init__(self) -> None:
        self.written, self._held = WrittenFiles(), HeldFiles(self._follows)
        self._root = _working_directory()
        self.mark = OutputMark(self._root)
        self._places = JournalPlaces(self._root, os.environ)
        self._recorder: FileRecorder | None = None
        self._why_not = ""
        self._config: Config | None = None
        self._named: list[str] = []
        self._ours: set[str] = set()
        self._launch = 0
        self._is_elected = self._has_asked = self._has_checkpoints_here = False
        self._trimmer: Trimmer | None = None
        self._spent_ns = 0

    # ---- before the loop ----

    def listen(self) -> None:
        """Record the code before the loop. What it destroys is kept only if there is a run that it may resume."""
        outputs = from_environment("outputs", os.environ)
        if outputs is False or self._places.directory.name.startswith("of-taskgraph"):
            return
        try:
            self._recorder = FileRecorder(self._root)
        except (OSError, AttributeError) as error:
            self._why_not = f"the library that records changes to files cannot be loaded: {error}"
            return
        with suppress(UsageError):  # the job says so, if there is one
            self._follow(outputs, [])
            self._recorder.record_start(self._places.start if self._places.directory.exists() else None)

    def hear(self, event: str, arguments: tuple[Any, ...]) -> None:
        """Take in an audit event."""
        self.written.hear(event, arguments)
        if self._recorder is not None:
            if self._config is None and is_job_running():  # that of `taskgraph.run`, or a graph
                self._recorder.stop()
            self._recorder.hear(event, arguments)

    def ask(self, config: Config, *, will_resume: bool) -> None:
        """Note that the program asks whether it resumes. If so, let it find its files as they were at a boundary."""
        self._has_asked = True
        if self._recorder is not None and config.outputs and will_resume:
            with self._unrecorded():
                self._configure(config)
                for directory in self._places.journals():
                    way_back.go_back_early(FileJournal(directory), self._places, self._is_named)

    def configure(self, config: Config) -> None:
        """Take the options of the job that is about to start."""
        self._config = config
        if self._recorder is not None and not (config.outputs and self._can_resume):
            self._recorder.stop()
            self._recorder = None
        with self._unrecorded():
            self._configure(config)

    def _configure(self, config: Config) -> None:
        own = [config.proof, config.directory, config.record]
        if config.checkpoint is not None and (store := locate(config.checkpoint, os.environ)).is_local:
            own += [store.path, f"{store.path}/{config.name}"]
            self._has_checkpoints_here = is_within(store.path, self._root)
        self._follow(config.outputs, list(filter(None, own)))
        if self._recorder is not None:
            self._places.name_job(config)

    def _follow(self, outputs: object, own: list[str]) -> None:
        self._named = [os.path.realpath(one) for one in outputs] if isinstance(outputs, tuple) else []
        if self._recorder is not None:
            self._recorder.follow(scope(self._root, self._named, own), in_children=bool(self._named))

    def _follows(self, path: str) -> bool:
        return self._recorder is not None and self._recorder.follows(path)

    def _is_named(self, path: str) -> bool:
        return any(is_within(os.path.join(self._root, path), one) for one in self._named)

    def _is_ours(self, path: str) -> bool:
        return path in self._ours or path in self.written.emptied or self._is_named(path)

    def begin_loop(self) -> None:
        """Find the files that are open at the start of an outermost loop."""
        self._held.find_all()
        logs = [one.path for one in self._held.of_libraries if one.is_log]
        self.written.begin_loop(logs)
        self._ours.update(logs)

    def start(self, meet: Meet, *, resumes: bool) -> None:
        """Begin a journal, unless the job resumes. All ranks call this."""
        records = self._take_over()
        own = secrets.randbits(48) | bool(self._why_not) << 48
        self._launch = meet("at the start of the job", own)
        if self._why_not and own == self._launch and self._can_resume:  # one rank speaks for all
            log.warning("only small files that are open before the loop go back after a failure: %s", self._why_not)
        if not resumes:
            self._begin_anew(records)
            self._name_gaps()

    def _take_over(self) -> list[Change]:
        """Return records that say which files the code before the loop has made its own."""
        ownership = Ownership()
        with self._unrecorded(), suppress(DamagedJournal):
            for record in self._recorder.records_of_start() if self._recorder else ():
                ownership.take(record)
        paths = {path for path, one in ownership.files.items() if one.is_ours}
        paths |= {one.removeprefix(f"{self._root}/") for one in self.written.emptied if self._follows(one)}
        self._ours.update(os.path.join(self._root, path) for path in paths)
        return [Change("emptied", START, "", path) for path in sorted(paths)]

    def _begin_anew(self, records: list[Change]) -> None:
        self.mark = OutputMark(self._root, self._places.new_name(self._launch))
        if self._recorder is not None:
            with self._unrecorded(), suppress(OSError):
                self._places.clear(but=self.mark.journal)
                if records:
                    self._journal.append(0, records)
            self._record_loop()

    def _record_loop(self) -> None:
        assert self._recorder is not None
        assert self._config is not None
        self._recorder.record_loop(self._journal.directory, self.mark.segment, self._config.outputs_limit_mb << 20)
        self._hold()

    def _name_gaps(self) -> None:
        """Name the open files that a resume would not bring back."""
        assert self._config is not None
        sees_all = self._recorder is not None and self._recorder.is_preloaded
        unseen = [one for one in self._held.reopened if not (self._has_asked or (sees_all and self._follows(one)))]
        remedy = "open it with 'a' if tg.resuming() else 'w'"
        for path in unseen:
            if not self._config.outputs:
                log.warning("%s stays open across steps, and does not go back: %s", path, remedy)
            elif self._can_resume:
                better = "list it in outputs=" if sees_all else "start the job by 'taskgraph run'"
                why = "open across steps in a library whose writes are not recorded"
                note_gap(Gap(listed([path]), why, f"Either {better}, or {remedy}"))
        for path, form in self._held.without_adapter(but=self.written):
            why = f"open across steps in compiled code, which keeps a part of such a file ({form}) in its memory"
            note_gap(Gap(listed([path]), why, "Open and close it within each step"))

    @property
    def _can_resume(self) -> bool:
        return self._config is not None and (self._config.checkpoint or self._config.supervised) is not None

    # ---- boundaries ----

    @property
    def _journal(self) -> FileJournal:
        return self._places.journal(self.mark.journal)

    @contextmanager
    def _unrecorded(self) -> Iterator[None]:
        with own_work(), nullcontext() if self._recorder is None else self._recorder.phase(PAUSED):
            yield

    @contextmanager
    def committing(self, *, has_calls: bool) -> Iterator[None]:
        """Let what this thread writes never be undone."""
        if self._recorder is None:
            yield
            return
        if has_calls:
            self._flush_streams()
        with self._recorder.phase(COMMIT):
            try:
                yield
            finally:
                if has_calls:
                    self._flush_streams()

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
                why = "a std::fstream that was moved after it was opened, so its buffer is not found"
                note_gap(Gap(listed([one.path]), why, "Open it in its final place, or within each step"))
        self._held.flush_streams()

    def contents(self) -> Contents:
        """Return what the small files of the job contain now."""
        self.written.flush()
        if self._config is None or not self._config.outputs:
            return {}
        with self._unrecorded():
            return self.written.take(lambda path: self._is_ours(path) or not self._follows(path), self._follows)

    def advance(self, boundary: int) -> OutputMark:
        """Begin the next segment, once all ranks have flushed and wait. Return the mark for the snapshot."""
        previous = self.mark.segment
        self.mark = self.mark._replace(segment=max(boundary, previous + 1), positions=self._held.positions())
        if (recorder := self._recorder) is None:
            return self.mark
        with recorder.phase(LOOP):
            recorder.settle(but={one.path for one in self._held.descriptors})
        with self._unrecorded(), suppress(OSError, DamagedJournal):
            self._elect()
            if self._trimmer is not None:
                names = dict.fromkeys([*self._journal.begin(self.mark.segment, previous), *self.mark.names])
                self.mark = self.mark._replace(names=tuple(names)[:_NAMES])
                self._trimmer.note(self.mark.segment)
        recorder.settings.segment = self.mark.segment
        with recorder.phase(LOOP):
            self._hold()
        if recorder.settings.failures:
            remedy = "Start the job in a directory that has room, or say outputs=False"
            note_gap(Gap(HOME, "a directory that cannot be written, so output files do not go back", remedy))
        return self.mark

    def _elect(self) -> None:
        if not self._is_elected and self._journal.directory.exists():
            assert self._config is not None
            assert self._recorder is not None
            self._is_elected = True
            if self._journal.elect(self._launch):
                self._trimmer = Trimmer(self._journal, self._config, self._recorder)
                way_back.mark_as_running(self._journal)

    def _hold(self) -> None:
        """Record the open files, with the bytes that may be overwritten unseen."""
        assert self._recorder is not None
        recorder = self._recorder
        for one in self._held.descriptors:
            if recorder.is_preloaded:
                unseen = one.offset if recorder.flush(one.fd) and not one.flags & os.O_APPEND else None
            else:
                unseen = 0 if one.flags & os.O_RDWR and self._is_ours(one.path) else None
            recorder.hold(one.path, one.fd, unseen)
        for path in self._held.mapped:
            recorder.hold(path, -1, 0)

    def spent_s(self) -> float:
        """Return the time that copies for the journal have taken since the last call."""
        before, self._spent_ns = self._spent_ns, self._recorder.settings.spent_ns if self._recorder else 0
        return (self._spent_ns - before) / 1e9

    # ---- resuming ----

    def relocation(self, saved: OutputMark | None) -> Relocation | None:
        """Return how the run was copied or moved since a mark. None: it was not, or only starts from elsewhere."""
        if saved is None or is_within(self._root, saved.root) or is_within(saved.root, self._root):
            return None
        is_here = self._has_checkpoints_here or (self._places.directory / saved.journal).exists()
        return Relocation(saved.root, self._root, self.written) if is_here else None

    def restore(self, saved: OutputMark | None, contents: Contents, meet: Meet, *, is_edited: bool) -> None:
        """Take the files back to a boundary. All ranks call this, when the state is accepted.

        Parameters
        ----------
        saved
            None if the state is from a release without journals.
        """
        assert self._config is not None
        if move := self.relocation(saved):
            assert saved is not None
            saved = saved._replace(positions=saved.positions.renamed(move.path))
            contents = {move.path(path): one for path, one in contents.items()}
        with suppress(UsageError):
            self.flush()
        if not self._config.outputs:
            return
        mark = OutputMark(self._root) if saved is None else saved
        self.mark = mark._replace(root=self._root, journal=mark.journal or self._places.new_name(self._launch))
        names = {} if is_edited else self._held.earlier_names(mark.positions)
        names = {now: then for now, then in names.items() if then in contents or os.path.exists(then)}
        for path in names.keys() & self._held.pinned:
            why = f"a new file in place of {listed([names.pop(path)])}, and cannot be closed to go on in that one"
            note_gap(Gap(listed([path]), why, "Give it the same name at each start"))
        self._held.close(mark.positions)
        with self._unrecorded():
            if self._recorder is not None:
                self._recorder.stop()
                self._journal.pin(self._held.pinned)
            meet("before the files go back", 0)
            self._undo(mark)
            meet("while the files go back", 0)
            outcome = way_back.published(self._journal, self._launch)
            restored = self._restore_contents(contents, mark, outcome, has_all=saved is None and not is_edited)
            meet("after the files have gone back", 0)
            stay = {*outcome.stay, *(set(outcome.lost) - restored)}
            offsets = self._held.reconnect(mark.positions, names, stay, () if is_edited else outcome.undone)
            self.written.go_on((path for path, one in contents.items() if one[1]), offsets)
            self._drop(names)
            if unopened := self._held.not_open_again(mark.positions, names):
                log.warning(
                    "a step had left %s open: if a later one opens it anew, that may empty it. Open it before the loop",
                    listed(unopened),
                )
            self._ours = {*self._ours, *contents, *outcome.ours} - {*(set(outcome.stay) - set(outcome.ours))}
        self._go_on(mark, names, outcome)

    def _undo(self, mark: OutputMark) -> None:
        problem = "is missing" if mark.names and not self._journal.directory.exists() else ""
        if self._recorder is not None:
            self._elect()
        if self._trimmer is not None:
            is_moved = mark.root != self._root
            outcome, problem = way_back.go_back(
                self._journal, mark.segment, self._places, self._is_named, is_moved=is_moved
            )
            way_back.publish(self._journal, self._launch, outcome)
            if problem:  # it was moved away, and another rank may look after the next one
                self._trimmer, self._is_elected = None, False
        if problem:
            log.warning(
                "only small files that were open before the loop go back, and others stay as they are%s: the journal "
                "in %s %s",
                f", such as {listed(mark.names)}" if mark.names else "",
                HOME,
                problem,
            )

    def _restore_contents(
        self, contents: Contents, mark: OutputMark, outcome: UndoOutcome, *, has_all: bool
    ) -> set[str]:
        """Restore from the snapshot what the journal has not taken back."""
        restored, held = set(), set(mark.positions.paths)
        for path, (content, is_changed) in contents.items():
            is_done = outcome.is_complete and self._follows(path) and path not in outcome.lost
            is_of_original = mark.root != self._root and not is_within(path, self._root) and path not in self.written
            is_wanted = path in held or ((is_changed or has_all) and os.path.isfile(path))
            if is_wanted and not (is_done or is_of_original):
                self.written.restore(path, content, self._journal.attic)
                restored.add(path)
        return restored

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
                        self._journal.append(mark.segment, records)
            with self._unrecorded():
                shutil.rmtree(self._places.start, ignore_errors=True)
                self._held.find(has_maps=True)
            self._record_loop()
        self._held.reopen(mark.positions, names)
        self.begin_loop()
        self._name_gaps()

    # ---- the end ----

    def leave(self) -> None:
        """Note how this process leaves its files, since the job has stopped."""
        if self._recorder is not None:
            self.written.flush()
            self._recorder.settle_all()

    def leave_at_exit(self) -> None:
        """Do the same where no library sees the program close them."""
        if self._recorder is not None and self._config is not None:
            with self._unrecorded():
                self._held.find(has_maps=False)
            self._recorder.settle(but={one.path for one in self._held.descriptors})

    def prove(self) -> None:
        """List the outputs for ``taskgraph chaos``, when the program has ended on all ranks."""
        if self._trimmer is not None and self._config is not None and self._config.proof is not None:
            self._trimmer.join()
            with self._unrecorded(), suppress(OSError, DamagedJournal):
                outputs = self._journal.outputs(self._is_named)
                Path(self._config.proof, f"outputs.{secrets.token_hex(4)}").write_text(json.dumps(outputs))

    def finish(self) -> None:
        """Remove what is no longer needed, since the job has finished. One with checkpoints may get more steps."""
        if self._recorder is None or self._config is None:
            return
        with self._unrecorded():
            if self._trimmer is not None:
                self._trimmer.join()
                self._journal.attic.clear_out()
                if self._config.proof is not None:  # nobody wants those of each run of `taskgraph chaos`
                    shutil.rmtree(self._journal.attic.directory, ignore_errors=True)
            if self._config.checkpoint is None:
                self._recorder.stop()
                self._places.clear()
            self._places.remove_empty()


def _working_directory() -> str:
    try:
        return os.getcwd()
    except FileNotFoundError:
        return "/"
