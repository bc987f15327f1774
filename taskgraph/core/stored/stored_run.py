"""Carry out the verdict on a stored job: report it, record it in the store, and start the notes for the next run."""

from __future__ import annotations

import logging
import os
import time
from collections.abc import Callable, Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial

from taskgraph.core.checkpoints.catalog import ResumePoint
from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER, saves_work
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.checkpoints.store_records import LATEST
from taskgraph.core.checkpoints.time_limits import ask
from taskgraph.core.definition import Conclude, JobDefinition
from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.checkpoint_requests import Requests
from taskgraph.core.protocol.checkpoints import Manifest, Name
from taskgraph.core.protocol.ending import STOPPED_EARLY
from taskgraph.core.protocol.job_facts import JobFacts, JobNote
from taskgraph.core.protocol.paths import listed
from taskgraph.core.protocol.stopping import SAME_COMMAND, Stopped
from taskgraph.core.snapshots.log_file import CsvLog
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.stored import file_notes, wording
from taskgraph.core.stored.after_job import PROGRAM_END
from taskgraph.core.stored.candidates import Candidates
from taskgraph.core.stored.job_files import JobFiles, is_cleared
from taskgraph.core.stored.program_trail import AFTER, Visit
from taskgraph.core.stored.rank_note import RankNote
from taskgraph.core.stored.repeats import read_repeats
from taskgraph.core.stored.rules import StartAction, StartVerdict
from taskgraph.core.stored.same_name import JobNumber
from taskgraph.core.system import invocation
from taskgraph.core.system.file_use import FILE_USE, names_in
from taskgraph.core.system.fingerprints import ABSENT, fingerprints_of, stamp_of
from taskgraph.core.tasks.stored_code import SAVED_WITH
from taskgraph.errors import TaskgraphError
from taskgraph.texts import without_login

log = logging.getLogger(__name__)

_MISSING = "missing"
"""The name of the note with `JobNote.missing`."""


def _without_never(stopped: Stopped) -> Stopped:
    """Correct the advice of a stop for a job with ``resume="never"``, whose unchanged command would start over."""
    return replace(stopped, command=f"{SAME_COMMAND} without resume='never'")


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
        if definition.config.needs.calls_engine:  # the whole program is the job, so the outputs of its setup are too
            self._of_job.add(self._of_driver, with_reads=False)
        self._store: CheckpointStore | None = None
        self._note: RankNote | None = None
        self._outcome = wording.worded(StartVerdict())
        self._why_stalled = ""
        FILE_USE.log = ""
        self._is_first_on_root = False
        self.number = JobNumber(definition.config, follows_new_work=PROGRAM_END.has_new_work)
        self.evidence = definition.evidence()
        definition.config = self.number.config

    def describe(self, conclude: Conclude) -> None:
        """Collect the facts of the job. All ranks call this together."""
        if self._definition.config.has_default_checkpoint:
            age_s = conclude(None, lambda _: time.monotonic() - DEFAULT_FOLDER.began)
            DEFAULT_FOLDER.began = time.monotonic() - age_s
        self.number.describe(self.evidence, conclude)

    def begin(
        self,
        point: ResumePoint,
        store: CheckpointStore,
        found: Candidates,
        used: Manifest | None,
        useless: Collection[Name],
        *,
        is_root: bool,
    ) -> ResumePoint:
        """Carry out the verdict, and complete the resume point, given the checkpoint that is used and the damaged."""
        config, facts, mark = self._definition.config, self.number.facts, self.evidence.mark
        self._outcome = found.outcome_with(used)
        verdict = self._outcome.verdict
        SAVED_WITH.clear()
        if used is not None:
            SAVED_WITH.update(used.facts.versions)
            point = self._from_checkpoint(replace(point, useless=tuple(useless)), used)
        assert facts is not None
        self._store, self._is_first_on_root = store, is_root and point.newest is None
        PROGRAM_END.has_found_checkpoint |= point.newest is not None and not invocation.is_interactive()
        if mark is not None and PROGRAM_END.add_series(mark, facts.series) and is_root:
            self._try(lambda: mark.read() == facts.series or mark.write(facts.series))
        PROGRAM_END.has_new_work |= verdict.action is not StartAction.RETURN
        PROGRAM_END.missing += [f"job {config.name!r}: {phrase}" for phrase in wording.phrases(verdict.missing)]
        self._definition.before_exit = self._before_exit
        if is_root:
            self._announce(point)
            self._try(self._record_repeats)
        named = self._named if is_root else []
        if config.needs.calls_engine:  # the job ends with its program, so only its own files need a note
            self._note = RankNote(config, self.evidence, store, point.origin, facts, None, named)
            if is_root:
                self._try(partial(self.number.recorder(), None))
            return replace(point, facts=facts)

        files = self.number.files if point.newest is not None else None
        is_returned = verdict.action is StartAction.RETURN
        previous = PROGRAM_END.last_job
        visit = Visit.of(config, store, point.origin, files.after if files and is_returned else JobNote())
        may_be_skipped = config.supervised is not None and config.resume == "idempotent"
        PROGRAM_END.last_job, PROGRAM_END.record_program = visit, self.number.recorder() if may_be_skipped else None
        if not is_returned and (own_log := CsvLog.of_job(config)) is not None:
            FILE_USE.forgone.pop(str(own_log.path), None)
        if not point.is_over:
            before = previous and self._of_driver
            self._note = RankNote(config, self.evidence, store, point.origin, facts, before, named)
        if is_root:
            self._try(partial(self.number.recorder(), None))
            self._try(partial(self._record_verdict, store, point, facts))
            if files is not None:
                self._try(partial(self._take_over, store, point, files))
            if previous is not None:
                self._try(partial(previous.link_to, visit, self._of_driver), previous.store)
        return replace(point, facts=facts)

    def _from_checkpoint(self, point: ResumePoint, used: Manifest) -> ResumePoint:
        config, verdict, decision = self._definition.config, self._outcome.verdict, point.decision
        is_over = verdict.action is StartAction.RETURN and config.needs.results_from == "exit"
        if decision.checkpoint is not None:
            decision = replace(decision, exit_status=verdict.status if is_over else used.exit_status)
        return replace(
            point,
            decision=decision,
            newest=used.name,
            where=self._outcome.where(without_login(str(config.checkpoint)), config.name),
            is_over=is_over,
            # A finished run stays marked as finished, so whatever goes beyond it has an origin of its own.
            origin=used.origin if is_over or verdict.action is StartAction.RESUME else point.run,
            numerics=used.numerics,
        )

    def use_checkpoints(self, checkpoints: Requests) -> None:
        """Register with the job's checkpoints, and pass them on to the program."""
        self._definition.use_checkpoints(checkpoints)
        if self._note is not None:
            checkpoints.before_each(self._note.renew)
        if self._why_stalled:
            checkpoints.amend_stops(self._as_failure)
        if self.number.config.resume == "never":
            checkpoints.amend_stops(_without_never)

    def end(self, status: int | None) -> None:
        """Record how the job has ended. `status` is None if it has raised an exception."""
        if FILE_USE.current is self._of_job:
            FILE_USE.turn(ends_job=True)
        if self._note is not None and FILE_USE.log:
            self._try(partial(self._note.add_log, FILE_USE.log))
        if self._note is not None and status == STOPPED_EARLY:
            self._note.stop()
        self.number.release()
        if self._store is not None:
            changed = () if DEFAULT_FOLDER.drops_job else self.evidence.effects()  # no later job can continue it
            self.number.end(is_finished=status == 0, changed=changed)
            DEFAULT_FOLDER.end_job(self._store.path, but=LATEST)
        if status == STOPPED_EARLY and self._is_first_on_root and self.evidence.has_dated_place():
            config = self.number.config
            log.warning(
                "the checkpoint's path contains today's date. If the program takes that from the clock, the same "
                "command will not find the checkpoint: resume with checkpoint=%r and name=%r",
                without_login(str(config.checkpoint)),
                config.name,
            )
        if status == 0 and saves_work(config := self.number.config):
            PROGRAM_END.finished = config
            DEFAULT_FOLDER.finished |= {config.name} if config.has_default_checkpoint else set()

    def _before_exit(self, tasks: Sequence[Replica], status: int) -> None:
        if self._note is not None and not DEFAULT_FOLDER.drops_job:
            self._note.finish(tasks, status)
        # ``exit`` also runs when a job only returns stored results, so the files that it opens count as the driver's.
        if FILE_USE.current is self._of_job:
            FILE_USE.turn(ends_job=True)

    def _try(self, access: Callable[[], object], other: CheckpointStore | None = None) -> None:
        """Access the store, and ignore a failure: the job's checkpoints will fail too, and report it."""
        assert self._store is not None
        with suppress(TaskgraphError):
            ask(other or self._store, access)

    # ---- what the root rank does at the start of the job ----

    def _announce(self, point: ResumePoint) -> None:
        (verdict, why, warning), config, files = self._outcome, self.number.config, self.number.files
        if warning:
            log.warning("%s", warning)
        if not point.decision.boundary and (why := self.number.why_new or why):
            log.warning("job %r starts from the beginning, because %s", config.name, why)
        if news := [change for change in wording.phrases(verdict.vouched) if change not in PROGRAM_END.vouched]:
            PROGRAM_END.vouched.update(news)
            version = config.code_version
            log.warning("code_version=%r keeps the finished jobs, although %s", version, listed(news, "; ", most=20))
        if point.newest is None or files is None:
            return
        if logs := sorted(filter(is_cleared, files.during.logs - PROGRAM_END.emptied_logs)):
            PROGRAM_END.emptied_logs.update(logs)
            log.warning("%s", wording.emptied_logs(config.name, map(invocation.shown, logs)))

    def _record_repeats(self) -> None:
        (verdict, why, _), number, mark = self._outcome, self.number, self.number.repeats_mark
        if verdict.action is StartAction.RETURN or not mark.name:
            return
        if verdict.action is StartAction.AFRESH and number.repeats:
            verdict, why = StartVerdict(repeats=number.repeats), number.why_new
        old, key = read_repeats(mark), number.place_in_program
        new = old.after(key, number.config.name, verdict, has_skipped=number.has_skipped)
        if new != old:
            mark.write(typed_json.dumps(new).decode())
        if new.is_stalled(key, verdict):
            self._why_stalled = wording.no_progress(number.config.name, why, verdict.remedy)

    def _record_verdict(self, store: CheckpointStore, point: ResumePoint, facts: JobFacts) -> None:
        config, verdict = self._definition.config, self._outcome.verdict
        if verdict.missing or (config.resume == "changed" and point.newest is not None):
            self._put_edit(store, point, _MISSING, JobNote(missing=wording.phrases(verdict.missing)))

        if point.is_over and config.code_version and config.resume != "require" and point.newest is not None:
            final = store.manifest(point.newest)
            if final is not None and final.facts.are_recorded and not final.facts.code_version:
                adopted = replace(final.facts, code_version=config.code_version, code=facts.code)
                store.complete(replace(final, facts=adopted))

    def _take_over(self, store: CheckpointStore, point: ResumePoint, files: JobFiles) -> None:
        """Carry the stored job's notes over to this run, which remains responsible for the files that they list."""
        action, note = self._outcome.verdict.action, files.during
        for path in note.outputs:
            FILE_USE.forgone.pop(path, None)
        FILE_USE.lost.update(files.lost(is_finished=action is not StartAction.RESUME))
        if action is StartAction.RETURN:
            FILE_USE.forgone |= {path: (store.job, stamp_of(path)) for path in files.forgone_outputs()}
        if point.is_over:
            return

        if action is not StartAction.RETURN:  # any changed input has been reported, so compare with its new content
            budget = file_notes.HASHED_BY_ONE
            inputs, named = fingerprints_of(note.files, budget), fingerprints_of(note.named, budget)
            inputs = {path: ABSENT for path, one in note.files.items() if one == ABSENT} | inputs
            note = replace(note, files=inputs, named=named, listings={one: names_in(one) for one in note.listings})
        note = replace(note, status=None, effects=(), missing=(), is_passed=False)
        directory = file_notes.directory_of(self._definition.config)
        if note != JobNote():
            self._put_edit(store, point, "earlier", file_notes.dated(note, directory))
        if action is StartAction.RETURN:
            after = replace(files.after, is_after=True)
            store.records.put_note(point.origin, AFTER, file_notes.dated(after, directory))

    def _put_edit(self, store: CheckpointStore, point: ResumePoint, name: str, note: JobNote) -> None:
        """Store a note on the changes with which the job resumes.

        A loop may still refuse to resume when it compares its variables, so its note waits for the first checkpoint.
        """
        put = partial(store.records.put_note, point.origin, name, note)
        is_resumed = self._outcome.verdict.action is StartAction.RESUME
        if self._note and self._definition.config.needs.saves_process and is_resumed:
            self._note.postpone(put)
        else:
            put()

    def _as_failure(self, stopped: Stopped) -> Stopped:
        """Turn a stop into a failure, so that neither a requeue nor the user's loop repeats the command in vain."""
        return stopped.as_failure(f"{stopped.outcome}. {self._why_stalled}")
