"""A stored job, compared with the one that is about to start, and the groups in which its differences count."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace

from taskgraph.config import Config
from taskgraph.core.checkpoints.inputs import declares_inputs
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.protocol.job_facts import COMMAND_LINE, JobFacts
from taskgraph.core.stored.differences import Certainty, Differences, JobDifference, JobPart
from taskgraph.data_classes import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredJob:
    """All that the rules know.

    Attributes
    ----------
    config
        The options of the new job.
    manifest
        The stored job's newest checkpoint.
    position, is_here
        The stored job's position among the jobs of its name in its program, and whether the new job has the same.
    has_unseen_cause
        Whether values may differ for a cause that no difference shows: this process has run the stored job, or is a
        notebook, or has computed an earlier job anew; or the stored job's program had gone on without it.
    is_interrupted
        Whether the stored job belongs to the current series: its program has not ended in order since.
    is_relaunched, is_requeued
        Whether taskgraph itself has started the program again since: by its supervisor, or through Slurm.
    is_awaited
        Whether the program has been told that it resumes, and may have left out some of its setup.
    can_reopen
        Whether the program can run from the final state without computing beyond its end.
    is_cleared, is_recomputed
        Whether the program itself removes outputs before their jobs, and whether this job has already been computed
        again for lost outputs in this series.
    status
        The exit status of the stored job.
    """

    config: Config
    manifest: Manifest
    is_finished: bool
    differences: Differences = ()
    position: int = 1
    is_here: bool = True
    has_unseen_cause: bool = False
    is_interrupted: bool = False
    is_relaunched: bool = False
    is_requeued: bool = False
    is_awaited: bool = False
    can_reopen: bool = False
    is_cleared: bool = False
    is_recomputed: bool = False
    status: int = 0

    def with_more(self, differences: Iterable[JobDifference]) -> StoredJob:
        """Return the job with further differences."""
        return replace(self, differences=(*self.differences, *differences))

    def select(self, sources: JobPart, certainties: Certainty = Certainty.CERTAIN) -> Differences:
        """Return the differences that have one of some sources, and one of some certainties."""
        return tuple(one for one in self.differences if one.source in sources and one.certainty in certainties)

    @property
    def facts(self) -> JobFacts:
        """The facts of the stored job."""
        return self.manifest.facts

    @property
    def worked_s(self) -> float | None:
        """For how long the stored job has run up to its checkpoint. None if an earlier release has not recorded it."""
        return self.facts.worked_s + max(self.manifest.written - self.facts.began, 0) if self.facts.began else None

    # ---- the groups of differences ----

    @property
    def essential(self) -> Differences:
        """What makes the new job another computation. What may differ by itself counts only if it has a cause."""
        goes_on, counted = not self.is_finished or self.is_shorter, Certainty.CERTAIN
        if not goes_on or (self.has_cause and self.config.resume != "keep"):
            counted |= Certainty.DRAWN
        if self.has_cause and self.config.resume != "keep":
            counted |= Certainty.DERIVED
        found = self.select(JobPart.COMPUTATION, counted)
        # A pool drops the records that it passes by, so each command line needs its own.
        if self.config.needs.results_from == "records" and not self.is_finished and self.config.resume != "require":
            found += tuple(one for one in self.select(JobPart.COMMAND) if one.subject == COMMAND_LINE)
        return tuple(sorted(found, key=lambda one: one.certainty.value))

    @property
    def has_cause(self) -> bool:
        """Whether anything has changed from which the program could compute other values."""
        return self.has_unseen_cause or bool(self.select(JobPart.PROGRAM))

    @property
    def has_same_command(self) -> bool:
        """Whether the command line, and the environment variables that the source names, are the same."""
        return not self.select(JobPart.COMMAND)

    @property
    def is_same_program(self) -> bool:
        """Whether the command and the source are the same."""
        return not self.select(JobPart.COMMAND | JobPart.SOURCES)

    @property
    def changes(self) -> Differences:
        """What makes a finished job's results stale whatever ``code_version=`` says."""
        doubts = Certainty.UNKNOWN
        if not (self.is_picked_up or declares_inputs(self.config.inputs)):
            doubts |= Certainty.STAMP
        others = self.select(JobPart.OPTIONS | JobPart.RECORDS, Certainty.ANY)
        return self.essential + self.select(JobPart.VALUES, doubts) + others

    @property
    def outside(self) -> Differences:
        """The changes in the rest of the program, for which ``code_version=`` can vouch."""
        rest = JobPart.DRIVER_FILES | JobPart.COMMAND | JobPart.SOURCES | JobPart.SURROUNDINGS
        return self.select(rest, Certainty.ANY)

    @property
    def lost_outputs(self) -> Differences:
        """The files that the stored job has written, and that are gone now or were lost while it was unfinished."""
        return self.select(JobPart.OUTPUTS)

    # ---- what follows from the options ----

    @property
    def is_vouched(self) -> bool:
        """Whether both jobs have a ``code_version``, or the stored one is about to adopt it."""
        return bool(self.config.code_version and (self.facts.code_version or self.config.resume == "changed"))

    @property
    def is_cached(self) -> bool:
        """Whether the user asks for stored results. ``"changed"`` is how a study adopts a ``code_version``."""
        resume = self.config.resume
        return resume == "idempotent" or (resume == "changed" and bool(self.config.code_version))

    @property
    def is_picked_up(self) -> bool:
        """Whether the program goes on where an earlier run has left off, so that its finished jobs count."""
        return self.is_interrupted or (self.config.resume == "changed" and not self.config.needs.calls_engine)

    @property
    def is_shorter(self) -> bool:
        """Whether the stored job has completed all its epochs, and the new job has more."""
        last = self.manifest
        ran_out = last.final and not last.was_shut_down and last.epochs == last.name.boundary
        return ran_out and (self.config.epochs or 0) > last.name.boundary

    @property
    def is_of_use(self) -> bool:
        """Whether the new job could resume, continue or return the stored job, if the two are the same job."""
        may_return = self.is_picked_up or self.is_cached or self.config.resume == "require"
        return not self.is_finished or self.is_shorter or may_return
