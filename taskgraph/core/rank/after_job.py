"""What a rank does when its program ends: close the program's series, and advise on results that would go unused."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial

from taskgraph.config import Config
from taskgraph.core.checkpoints.candidates import can_reopen
from taskgraph.core.checkpoints.place import without_login
from taskgraph.core.checkpoints.series import StoreMark
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import LIST_S, ask, within
from taskgraph.core.protocol.checkpoints import in_order
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.core.protocol.job_facts import JobNote
from taskgraph.core.rank.program_trail import Visit, note_of_program
from taskgraph.core.system.once import is_first_on_host
from taskgraph.errors import TaskgraphError
from taskgraph.notices import say


class ProgramEnd:
    """What the jobs of this process leave for the end of the program.

    Attributes
    ----------
    finished
        The options of the last job, if it has finished and has checkpoints.
    unread
        Whether results have come to this process in place of rank 0, and the program has not asked for them.
    last_job, record_program
        The last job with checkpoints, and what stores the program's note beside it, if ``taskgraph run`` needs that.
    has_found_checkpoint
        Whether some job of a script has started from a checkpoint.
    vouched
        The changes that ``code_version=`` has covered, and that have been named.
    """

    def __init__(self) -> None:
        self.finished: Config | None = None
        self.unread = self.has_found_checkpoint = False
        self.last_job: Visit | None = None
        self.record_program: Callable[[JobNote], None] | None = None
        self.vouched: set[str] = set()
        self._series: set[StoreMark] = set()
        self._is_interrupted, self._has_results = False, True
        self._pid = 0

    def begin_job(self) -> None:
        """Note that a job is about to start."""
        self.finished, self._has_results, self._pid = None, True, os.getpid()

    def add_series(self, mark: StoreMark) -> bool:
        """Note a series that the end of the program closes. Return whether it is new."""
        is_new = mark not in self._series
        self._series.add(mark)
        return is_new

    def end_job(self, ending: Ending, *, is_main: bool) -> None:
        """Note how a job has ended. After a failure any rank may be the last to exit, so each closes the series."""
        self._is_interrupted |= ending.is_cut_short or ending.status == STOPPED_EARLY
        self._has_results = is_main or bool(ending.message)

    def close(self, status: int) -> None:
        """Act on the end of the program. It has not ended in order until the process with the results has."""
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
            if error and self.finished is not None and is_first_on_host("after the job"):
                say(*_advice(self.finished))
        if self.unread and not status:
            say(
                "the results of the job were never read: rank 0 has died, so another rank had them. Use "
                "'if job.is_main:' in place of a test for rank 0"
            )

    def _record(self, last_job: Visit, has_failed: bool) -> None:
        if last_job.store.names():  # else the program has removed its checkpoints
            last_job.end_program(has_failed=has_failed)
            if self.record_program is not None and not has_failed:
                self.record_program(note_of_program())


def _advice(config: Config) -> Iterator[str]:
    """Tell how to get the results of a finished job after an error, since the same command would start it afresh."""
    assert config.checkpoint is not None
    store, needs = CheckpointStore(config.checkpoint, config.name, patience_s=0), config.needs
    for newest in in_order(ask(store, store.survey).complete, frozenset())[:1]:
        if not (needs.returns_from_exit or needs.saves_process) and config.resume != "never":
            store.forget(newest.origin)  # a pool tells by itself which of its results still apply
            way = "fix the program, and run it again"
        elif not can_reopen(store, newest, config):
            way = f"read its state with tg.load_checkpoint({without_login(config.checkpoint)!r}, job={config.name!r})"
        elif config.code_version and config.resume == "idempotent":
            way = "fix the program, and run it again"
        elif needs.returns_from_exit and config.epochs != newest.name.boundary:
            way = f"fix the program, and run it with epochs={newest.name.boundary} and resume='require'"
        else:
            way = "fix the program, and run it with resume='require' or TASKGRAPH_RESUME=require"
        yield (
            f"the program has failed after job {config.name!r} had finished. To get the results without computing them "
            f"again, {way}"
        )


PROGRAM_END = ProgramEnd()
