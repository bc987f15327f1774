"""A job's dealings with the stored runs of its name, from the choice of its number to the end of its program."""

from __future__ import annotations

import logging
from contextlib import suppress
from dataclasses import replace
from functools import partial

from taskgraph.core.checkpoints.candidates import ask
from taskgraph.core.checkpoints.catalog import ResumePoint
from taskgraph.core.checkpoints.same_name import JobNumber
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.definition import Conclude, JobDefinition
from taskgraph.core.protocol.job_facts import JobNote
from taskgraph.core.protocol.stored_jobs import StartAction
from taskgraph.core.rank.after_job import PROGRAM_END
from taskgraph.errors import TaskgraphError

log = logging.getLogger(__name__)


class StoredRun:
    """One run of a job with checkpoints, on one rank. Each kind of program uses `number` in `JobDefinition.agree`."""

    def __init__(self, definition: JobDefinition) -> None:
        self._definition, self._has_begun = definition, False
        self.number = JobNumber(definition.config)
        self.evidence = definition.evidence()
        definition.config = self.number.config

    def describe(self, conclude: Conclude) -> None:
        """Collect the facts of the job. All ranks call this together."""
        self.number.describe(self.evidence, conclude)

    def begin(self, resume_point: ResumePoint, store: CheckpointStore, *, is_root: bool) -> ResumePoint:
        """Act on the verdict. Return the resume point with the facts that checkpoints shall store."""
        facts, mark, verdict = self.number.facts, self.evidence.mark, resume_point.verdict
        assert facts is not None
        self._has_begun = True
        if not resume_point.is_over:
            self.evidence.begin(store, resume_point.origin, facts, is_returned=verdict.action is StartAction.RETURN)
            self._definition.before_exit = self.evidence.record_end
        if mark is not None and PROGRAM_END.add_series(mark) and is_root:
            with suppress(TaskgraphError):
                if ask(store, mark.read) != facts.series:
                    ask(store, partial(mark.write, facts.series))
        if is_root and verdict.action is StartAction.RESUME and mark is not None:
            put_note = partial(store.records.put_note, resume_point.origin)
            with suppress(TaskgraphError):
                if facts.batch_job:
                    ask(store, partial(put_note, "resumed", JobNote(resumed_by=(facts.batch_job, facts.restarts))))
                if verdict.warning:  # its results may mix two jobs, so they must not come back without that warning
                    ask(store, partial(put_note, "edited", JobNote(incomparable=("its work before an edit",))))

        if is_root and verdict.warning:
            log.warning("%s", verdict.warning)
        if is_root and not resume_point.decision.boundary and (why := self.number.why_new or verdict.why):
            log.warning("job %r starts from the beginning, because %s", store.job, why)
        return replace(resume_point, facts=facts)

    def end(self, status: int | None) -> None:
        """Note how the job has ended. None: with an exception."""
        if self._has_begun:
            self.number.end(is_finished=status == 0, changed=self.evidence.effects())
        if status == 0:
            PROGRAM_END.finished = self.number.config
