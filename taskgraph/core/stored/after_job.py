"""Do the bookkeeping that has to wait until the whole program ends, after its last job.

A *series* consists of the runs of one command, up to the first run that ends normally. A marker file in the checkpoint
store shows that the series is unfinished (see `taskgraph.core.checkpoints.series`), and the normal end of the program
removes that file. This module also advises the user if the results of a finished job would go unused, because the
program failed afterwards or never read them.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from taskgraph.config import Config
from taskgraph.core.checkpoints.series import StoreMark, series_repeats_mark
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import LIST_S, ask, within
from taskgraph.core.protocol.checkpoints import in_order
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.core.protocol.job_facts import JobNote
from taskgraph.core.protocol.paths import listed
from taskgraph.core.stored.candidates import can_reopen
from taskgraph.core.stored.program_trail import Visit, note_of_program
from taskgraph.core.system.once import is_first_on_host
from taskgraph.errors import TaskgraphError
from taskgraph.notices import say
from taskgraph.texts import without_login


class ProgramEnd:
    """The information that this process's jobs leave for the end of the program.

    Attributes
    ----------
    finished
        The options of the last job with checkpoints that has finished.
    unread
        Whether this process received the results because rank 0 died, and the program has not read them yet.
    last_job
        The last job with checkpoints.
    record_program
        Stores the program's `JobNote` beside that job. None unless ``taskgraph run`` needs the note.
    has_found_checkpoint, has_new_work
        Whether any job of this script has started from a checkpoint, and whether any has had to compute.
    vouched, emptied_logs
        The changes that ``code_version=`` has allowed, and the lost logs, that have already been reported to the user.
    missing
        The lost outputs without which jobs have resumed or returned.
    """

    def __init__(self) -> None:
        self.finished: Config | None = None
        self.unread = self.has_found_checkpoint = self.has_new_work = False
        self.last_job: Visit | None = None
        self.record_program: Callable[[JobNote], None] | None = None
        self.vouched: set[str] = set()
        self.emptied_logs: set[str] = set()
        self.missing: list[str] = []
        self._series: set[StoreMark] = set()
        self._is_interrupted, self._has_results, self._has_failed = False, True, False
        self._pid = 0

    def begin_job(self) -> None:
        """Note that a job is about to start."""
        self._has_failed, self._has_results, self._pid = False, True, os.getpid()

    def add_series(self, mark: StoreMark, series: str) -> bool:
        """Register the files of a series, to be removed when the program ends. Return whether the series is new."""
        is_new = mark not in self._series
        self._series |= {mark, series_repeats_mark(mark.url, series)}
        return is_new

    def end_job(self, ending: Ending, *, is_main: bool) -> None:
        """Record how a job has ended.

        After a success, only the main rank may close the series. After a failure every rank may, because any of them
        can be the last to exit.
        """
        self._is_interrupted |= ending.is_cut_short or ending.status == STOPPED_EARLY
        self._has_failed = bool(ending.message)
        self._has_results = is_main or self._has_failed

    def close(self, status: int) -> None:
        """Close the series and print any advice, because the program ends with `status`.

        The program has ended normally only once the process with the results has ended. Other processes therefore leave
        the series open, unless they have an uncaught exception. An interrupted program always leaves it open.
        """
        if os.getpid() != self._pid:  # a forked child, or a second call
            return
        error = None if hasattr(sys, "ps1") else getattr(sys, "last_value", None)
        is_signalled = isinstance(error, KeyboardInterrupt) or status == STOPPED_EARLY or status > 128
        self._pid = 0
        if self._is_interrupted or is_signalled:
            return
        with suppress(TaskgraphError):
            for mark in self._series if self._has_results or error else ():
                within(LIST_S, mark.remove, "the store did not respond")
            if self.last_job is not None and self._has_results:
                within(LIST_S, partial(self._record, self.last_job, bool(error or status)), "the store did not respond")
            if (error or self._has_failed) and self.finished is not None and is_first_on_host("after the job"):
                say(*_advice(self.finished))
        if self.unread and not status:
            say(
                "the results of the job were never read: rank 0 has died, so another rank had them. Use "
                "'if job.is_main:' in place of a test for rank 0"
            )
        if self.missing and self._has_results and not (status or error):
            say(
                f"OUTPUT IS MISSING, because jobs went on without files that were lost between runs "
                f"({listed(self.missing, '; ')}). To get these files, let neither the driver nor its batch script "
                "remove or empty them, and run it again without resume='require'"
            )

    def _record(self, last_job: Visit, has_failed: bool) -> None:
        if last_job.store.names():  # else the program has removed its checkpoints
            last_job.end_program(has_failed=has_failed)
            if self.record_program is not None and not has_failed:
                self.record_program(note_of_program())


def _advice(config: Config) -> Iterator[str]:
    """Explain how to get a finished job's results after the program has failed.

    Without this advice the user would repeat the same command, which would compute the job again from the beginning.
    """
    assert config.checkpoint is not None
    store, needs = CheckpointStore(config.checkpoint, config.name, patience_s=0), config.needs
    for newest in in_order(ask(store, store.survey).complete, frozenset())[:1]:
        if needs.results_from == "records" and config.resume != "never":
            store.forget(newest.origin)  # it counts as unfinished then, so that the next run resumes it
            way = "fix the program, and run it again"
        elif not can_reopen(store, newest, config):
            way = f"read its state with tg.load_checkpoint({without_login(config.checkpoint)!r}, job={config.name!r})"
        elif config.code_version and config.resume == "idempotent":
            way = "fix the program, and run it again"
        elif needs.results_from == "exit" and config.epochs != newest.name.boundary:
            way = f"fix the program, and run it with epochs={newest.name.boundary} and resume='require'"
        else:
            way = "fix the program, and run it with resume='require' or TASKGRAPH_RESUME=require"
        yield (
            f"the program has failed after job {config.name!r} had finished. To get the results without computing them "
            f"again, {way}"
        )


PROGRAM_END = ProgramEnd()
