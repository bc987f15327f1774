"""A job's dealings with the stored runs of its name, from the choice of its number to the end of its program."""

from __future__ import annotations

import logging
import os
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from taskgraph.core.checkpoints import file_notes
from taskgraph.core.checkpoints.catalog import ResumePoint
from taskgraph.core.checkpoints.job_files import JobFiles
from taskgraph.core.checkpoints.place import without_login
from taskgraph.core.checkpoints.same_name import JobNumber
from taskgraph.core.checkpoints.series import is_stalled
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.definition import Conclude, JobDefinition
from taskgraph.core.protocol.checkpoint_requests import Requests
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.core.protocol.job_facts import EDITED, MIXED, JobFacts, JobNote
from taskgraph.core.protocol.paths import listed
from taskgraph.core.protocol.stored_jobs import StartAction
from taskgraph.core.rank.after_job import PROGRAM_END
from taskgraph.core.rank.program_trail import AFTER, Visit
from taskgraph.core.rank.rank_note import RankNote
from taskgraph.core.snapshots.log_file import CsvLog
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system import invocation
from taskgraph.core.system.file_use import FILE_USE, names_in
from taskgraph.core.system.fingerprints import fingerprints_of, stamp_of
from taskgraph.errors import TaskgraphError
from taskgraph.ids import Epoch

log = logging.getLogger(__name__)


class StoredRun:
    """One run of a job with checkpoints, on one rank. Each kind of program uses `number` in `JobDefinition.agree`.

    Parameters
    ----------
    named
        The paths in the job's ``inputs=``.
    """

    def __init__(self, definition: JobDefinition, named: Collection[str]) -> None:
        self._definition, self._named = definition, [os.path.abspath(path) for path in named]
        self._of_driver = FILE_USE.turn()
        self._of_job = FILE_USE.current
        self._store: CheckpointStore | None = None
        self._note: RankNote | None = None
        self._why_stalled = FILE_USE.log = ""
        self._is_first_on_root = False
        self.number = JobNumber(definition.config)
        self.evidence = definition.evidence()
        definition.config = self.number.config

    def describe(self, conclude: Conclude) -> None:
        """Collect the facts of the job. All ranks call this together."""
        self.number.describe(self.evidence, conclude)

    def begin(self, point: ResumePoint, store: CheckpointStore, *, is_root: bool) -> ResumePoint:
        """Act on the verdict. Return the resume point with the facts that checkpoints shall store."""
        config, facts, mark = self._definition.config, self.number.facts, self.evidence.mark
        assert facts is not None
        self._store, self._is_first_on_root = store, is_root and point.newest is None
        PROGRAM_END.has_found_checkpoint |= point.newest is not None and not invocation.is_interactive()
        if mark is not None and PROGRAM_END.add_series(mark) and is_root:
            self._try(lambda: mark.read() == facts.series or mark.write(facts.series))
        if is_root:
            self._announce(point)
        if config.needs.calls_engine:  # it has no results to return
            return replace(point, facts=facts)

        files = self.number.files if point.newest is not None else None
        is_returned = point.verdict.action is StartAction.RETURN
        previous = PROGRAM_END.last_job
        visit = Visit.of(config, store, point.origin, files.after if files and is_returned else JobNote())
        may_be_skipped = config.supervised is not None and config.resume == "idempotent"
        PROGRAM_END.last_job, PROGRAM_END.record_program = visit, self.number.recorder() if may_be_skipped else None
        self._definition.before_exit = self._before_exit
        if not is_returned and (own_log := CsvLog.of_job(config)) is not None:
            FILE_USE.forgone.pop(str(own_log.path), None)
        if not point.is_over:
            before, named = previous and self._of_driver, self._named if is_root else ()
            self._note = RankNote(config, self.evidence, store, point.origin, facts, before, named)
        if is_root:
            self._try(partial(self.number.recorder(), None))
            self._try(partial(self._record_verdict, store, point, facts))
            if files is not None:
                self._try(partial(self._take_over, store, point, files))
            if previous is not None:
                self._try(partial(previous.link_to, visit, self._of_driver))
        return replace(point, facts=facts)

    def use_checkpoints(self, checkpoints: Requests) -> None:
        """Take note of what writes the job's checkpoints, and tell the program."""
        self._definition.use_checkpoints(checkpoints)
        if self._note is not None:
            checkpoints.before_each(self._note.renew)
        if self._why_stalled:
            checkpoints.amend_stops(self._without_requeue)

    def end(self, status: int | None) -> None:
        """Note how the job has ended. None: with an exception."""
        if FILE_USE.current is self._of_job:
            FILE_USE.turn(ends_job=True)
        if self._note is not None and FILE_USE.log:
            self._try(partial(self._note.add_log, FILE_USE.log))
        if self._store is not None:
            self.number.end(is_finished=status == 0, changed=self.evidence.effects())
        if status == STOPPED_EARLY and self._is_first_on_root and self.evidence.has_dated_place():
            config = self.number.config
            log.warning(
                "the checkpoint's path contains today's date. If the program takes that from the clock, the same "
                "command will not find the checkpoint: resume with checkpoint=%r and name=%r",
                without_login(str(config.checkpoint)),
                config.name,
            )
        if status == 0:
            PROGRAM_END.finished = self.number.config

    def _before_exit(self, tasks: Sequence[Replica], status: int) -> None:
        if self._note is not None:
            self._note.finish(tasks, status)
        if FILE_USE.current is self._of_job:  # ``exit`` runs each time, so it counts with the driver
            FILE_USE.turn(ends_job=True)

    def _try(self, access: Callable[[], object]) -> None:
        """Access the store. If that fails, so will the job's checkpoints, and say so."""
        assert self._store is not None
        with suppress(TaskgraphError):
            ask(self._store, access)

    # ---- the root's part of the beginning ----

    def _announce(self, point: ResumePoint) -> None:
        verdict, name = point.verdict, self.number.config.name
        if verdict.warning:
            log.warning("%s", verdict.warning)
        if not point.decision.boundary and (why := self.number.why_new or verdict.why):
            log.warning("job %r starts from the beginning, because %s", name, why)
        if news := [change for change in verdict.vouched if change not in PROGRAM_END.vouched]:
            PROGRAM_END.vouched.update(news)
            version = self._definition.config.code_version
            log.warning("code_version=%r keeps the finished jobs, although %s", version, listed(news, "; ", most=20))

    def _record_verdict(self, store: CheckpointStore, point: ResumePoint, facts: JobFacts) -> None:
        config, verdict = self._definition.config, point.verdict
        put_note = partial(self._put_edit, store, point)
        if verdict.action is StartAction.RESUME and facts.batch_job:
            store.records.put_note(point.origin, "resumed", JobNote(resumed_by=(facts.batch_job, facts.restarts)))
        if verdict.is_mixed:
            put_note(EDITED, JobNote(incomparable=(MIXED,)))
        elif config.resume == "changed" and point.newest is not None:
            put_note(EDITED, JobNote())

        if verdict.action is not StartAction.RETURN:
            if is_stalled(str(config.checkpoint), store.job, is_repeat=verdict.is_repeat):
                self._why_stalled = verdict.why
        elif point.is_over and config.code_version and config.resume != "require" and point.newest is not None:
            final = store.manifest(point.newest)
            if final is not None and final.facts is not None and not final.facts.code_version:
                adopted = replace(final.facts, code_version=config.code_version, code=facts.code)
                store.complete(replace(final, facts=adopted))

    def _take_over(self, store: CheckpointStore, point: ResumePoint, files: JobFiles) -> None:
        """Go on answering for the files of the stored job."""
        action, note = point.verdict.action, files.during
        for path in note.outputs:
            FILE_USE.forgone.pop(path, None)
        if action is StartAction.RETURN:
            FILE_USE.forgone |= {path: (store.job, stamp_of(path)) for path in files.forgone_outputs()}
        if point.is_over:
            return

        if action is not StartAction.RETURN:  # changed inputs have been named or confirmed, and count from here on
            budget = file_notes.HASHED_BY_ONE
            inputs, named = fingerprints_of(note.files, budget), fingerprints_of(note.named, budget)
            note = replace(note, files=inputs, named=named, listings={one: names_in(one) for one in note.listings})
        incomparable = tuple(name for name in note.incomparable if name != MIXED)
        note = replace(note, status=None, effects=(), incomparable=incomparable)
        if note != JobNote():
            self._put_edit(store, point, "earlier", file_notes.dated(note, os.getcwd()))
        if action is StartAction.RETURN:
            after = replace(files.after, is_after=True)
            store.records.put_note(point.origin, AFTER, file_notes.dated(after, os.getcwd()))

    def _put_edit(self, store: CheckpointStore, point: ResumePoint, name: str, note: JobNote) -> None:
        """Store a note on the changes with which the job resumes. A loop may yet refuse them, so it does that later."""
        put = partial(store.records.put_note, point.origin, name, note)
        if self._note and self._definition.config.needs.saves_process and point.verdict.action is StartAction.RESUME:
            self._note.postpone(put)
        else:
            put()

    def _without_requeue(self, ending: Ending, boundary: Epoch) -> Ending:
        why = (
            f"The program has come no further since it last computed job {self.number.config.name!r} again, so it must "
            f"not be requeued. That job repeats because {self._why_stalled}"
        )
        return replace(ending, status=1, message=f"{ending.message}. {why}")
