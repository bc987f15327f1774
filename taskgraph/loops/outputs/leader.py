"""What the rank does that looks after a journal, while the job runs and when it ends."""

from __future__ import annotations

import json
import shutil
from collections.abc import Collection, Iterable
from contextlib import suppress
from pathlib import Path

from taskgraph.config import Config
from taskgraph.core.checkpoints.same_name import numbered
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.errors import CheckpointError
from taskgraph.loops.outputs import claims, reasons
from taskgraph.loops.outputs.journal import FileJournal
from taskgraph.loops.outputs.recorder import FileRecorder
from taskgraph.loops.outputs.records import COMMIT, Change, Progress
from taskgraph.loops.outputs.report import FileReport, listed, shown
from taskgraph.loops.outputs.trimming import Trimmer
from taskgraph.notices import say


class JournalLeader:
    """The one rank that trims a journal, undoes it, and follows up on the undo.

    Attributes
    ----------
    due
        When to call `put_back`. None: there is no need.
    """

    def __init__(self, journal: FileJournal, config: Config, recorder: FileRecorder, report: FileReport) -> None:
        self._journal, self._config, self._report = journal, config, report
        self.trimmer = Trimmer(journal, config, recorder)
        self.due: Progress | None = None
        self._of_threads = journal.directory / "threads"

    def after_undo(self, stamp: int, segment: int, of_threads: Collection[str], *, is_edited: bool) -> None:
        """Note what has to be looked at later, given the boundary that the files are back at."""
        taken = self._journal.taken
        with suppress(OSError):
            if is_edited or (taken.due() is not None and self._is_rewind(stamp, segment)):
                taken.forget()  # the user wants other steps, or none, in place of the undone ones
            elif of_threads:
                self._of_threads.write_text(json.dumps([*of_threads, *self._written_by_threads()]))
        self.due = taken.due()

    def _is_rewind(self, stamp: int, segment: int) -> bool:
        """Return whether this run has passed over a later checkpoint of the one that it continues."""
        if self._config.checkpoint is None:
            return False
        store = CheckpointStore(self._config.checkpoint, numbered(self._config).name, patience_s=0)
        for name in store.names():
            with suppress(CheckpointError):
                manifest = store.manifest(name) if name.boundary > segment + 2 else None  # an end has three boundaries
                if manifest is not None and manifest.written * 1e9 > stamp:
                    return True
        return False

    def _written_by_threads(self) -> list[str]:
        try:
            return list(json.loads(self._of_threads.read_text()))
        except (OSError, ValueError):
            return []

    def put_back(self, segment: int) -> None:
        """Put back the complete files that the undo has taken away, and that the steps have not made again."""
        self.due, journal = None, self._journal
        self.trimmer.join()
        with suppress(OSError):
            back, replaced = journal.taken.put_back()
            if replaced:
                say(
                    f"the repeated steps have made files with other random names in place of {listed(replaced)}, "
                    f"which stay in {shown(journal.stash.directory)}"
                )
            if back:
                self._report.name({str(journal.root / path): reasons.PUT_BACK for path in back}, journal)
                # A later undo of these steps leaves them, and the code before the loop cannot remove them for good.
                journal.logs.append(segment, [Change("ours", COMMIT, "", path, reasons.PUT_BACK) for path in back])

    def conclude(self, segment: int, starts: Iterable[Path]) -> None:
        """Find the last files that may differ, when the program has ended on all ranks.

        Parameters
        ----------
        starts
            The directories of the launches that were refused meanwhile.
        """
        if self.due is not None:
            self.put_back(segment)
        self.trimmer.join()
        if of_threads := self._written_by_threads():
            unwritten = {str(path) for path in self._journal.stash.clear_out()}
            self._report.name(dict.fromkeys(unwritten.intersection(of_threads), reasons.THREAD), self._journal)
            self._of_threads.unlink(missing_ok=True)
        for start in starts:
            with suppress(OSError):
                destroyed = self._journal.keep_destroyed(start, if_ours=True)
                self._report.name(dict.fromkeys(destroyed, reasons.SECOND_START), self._journal)
        self._report.collect(self._journal)
        if self._config.checkpoint is None:
            with suppress(OSError):
                claims.leave_word(self._journal.directory)

    def finish(self) -> None:
        """Remove what the job has written again, since it has finished."""
        journal = self._journal
        self.trimmer.join()
        journal.stash.clear_out()
        if self._config.proof is not None:  # nobody wants those of each run of `taskgraph chaos`
            shutil.rmtree(journal.stash.directory, ignore_errors=True)
        if self._config.checkpoint is None:
            return
        with suppress(OSError):
            journal.keep_previous(journal.logs.spans(), self._config.outputs_limit_mb << 20)
            (journal.directory / "finished").touch()
            if journal.previous.clear_out():
                say(
                    f"files of the previous run that this one has changed are kept in "
                    f"{shown(journal.previous.directory)}"
                )
