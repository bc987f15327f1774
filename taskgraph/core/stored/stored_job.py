"""A stored job, compared with the one that is about to start, and the groups in which its differences count."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass, replace
from enum import Enum, auto

from taskgraph.config import Config
from taskgraph.core.checkpoints.inputs import declares_inputs
from taskgraph.core.protocol.checkpoints import Manifest
from taskgraph.core.stored.differences import Certainty, Differences, JobDifference, JobPart


class Distinction(Enum):
    """The evidence that a stored job with other parameters is a different job, and not this one before an edit."""

    SAME_PROGRAM = auto()
    SAME_BATCH_JOB = auto()
    PASSED_OVER = auto()
    BETTER_MATCH = auto()


@dataclass(frozen=True, slots=True, kw_only=True)
class StoredJob:
    """All that the rules know.

    Attributes
    ----------
    config
        The options of the new job.
    manifest
        The stored job's newest checkpoint.
    position
        The stored job's position among the jobs of its name in its program.
    is_interrupted
        Whether the stored job belongs to the current series: its program has not ended in order since.
    is_relaunched, is_requeued
        Whether taskgraph itself has started the program again since: by its supervisor, or through Slurm.
    can_reopen
        Whether the program can run from the final state without computing beyond its end.
    is_mixed
        Whether the stored job has resumed across a change that the user has not confirmed.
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
    distinction: Distinction | None = None
    is_interrupted: bool = False
    is_relaunched: bool = False
    is_requeued: bool = False
    can_reopen: bool = False
    is_mixed: bool = False
    is_cleared: bool = False
    is_recomputed: bool = False
    status: int = 0

    def with_more(self, differences: Iterable[JobDifference]) -> StoredJob:
        """Return the job with further differences."""
        return replace(self, differences=(*self.differences, *differences))

    def select(self, sources: JobPart, certainties: Certainty = Certainty.CERTAIN) -> Differences:
        """Return the differences that have one of some sources, and one of some certainties."""
        return tuple(one for one in self.differences if one.source in sources and one.certainty in certainties)

    # ---- the groups of differences ----

    @property
    def parameters(self) -> Differences:
        """What tells the jobs of one name apart. Without ``inputs=``, that includes the plain values of the tasks."""
        given = JobPart.SIZE | JobPart.INPUTS | JobPart.TASKS
        return self.select(given if declares_inputs(self.config.inputs) else given | JobPart.PLAIN)

    @property
    def lengths(self) -> Differences:
        """The attributes of tasks that differ, but equal the number of epochs in both jobs."""
        return self.select(JobPart.TASKS, Certainty.LENGTH)

    @property
    def arguments(self) -> Differences:
        """The other command line, unless ``code_version=`` vouches for it."""
        return () if self.is_vouched else self.select(JobPart.ARGUMENTS)

    @property
    def doubts(self) -> Differences:
        """What may be an edit, but may as well be a different computation. A job goes on across it with a warning."""
        return self.arguments + self.select(JobPart.PLAIN | JobPart.TASK_FILES | JobPart.CODE)

    @property
    def changes(self) -> Differences:
        """What makes results stale whatever ``code_version=`` says, besides the parameters and the files."""
        ignored = Certainty.DERIVED | Certainty.STAMP if declares_inputs(self.config.inputs) else Certainty.DERIVED
        return self.select(JobPart.DATA | JobPart.OPTIONS | JobPart.CODE | JobPart.RECORDS, ~ignored)

    @property
    def surroundings(self) -> Differences:
        """The changes in the rest of the program, except for its files. They may or may not affect the results."""
        return self.select(JobPart.COMMAND | JobPart.SURROUNDINGS, Certainty.ANY)

    @property
    def outside(self) -> Differences:
        """All that ``code_version=`` can vouch for."""
        return self.select(JobPart.DRIVER_FILES) + self.surroundings

    @property
    def lost_outputs(self) -> Differences:
        """The files that the stored job has written, and that are gone now or were lost while it was unfinished."""
        return self.select(JobPart.OUTPUTS)

    # ---- what follows from the options ----

    @property
    def is_vouched(self) -> bool:
        """Whether both jobs have a ``code_version``, or the stored one is about to adopt it."""
        stored = self.manifest.facts and self.manifest.facts.code_version
        return bool(self.config.code_version and (stored or self.config.resume == "changed"))

    @property
    def is_cached(self) -> bool:
        """Whether the user asks for stored results. ``"changed"`` is how a study adopts a ``code_version``."""
        resume = self.config.resume
        return resume == "idempotent" or (resume == "changed" and bool(self.config.code_version))

    @property
    def is_shorter(self) -> bool:
        """Whether the stored job has completed all its epochs, and the new job has more."""
        last = self.manifest
        ran_out = last.final and not last.was_shut_down and last.epochs == last.name.boundary
        return ran_out and (self.config.epochs or 0) > last.name.boundary

    @property
    def is_of_use(self) -> bool:
        """Whether the new job could resume, continue or return the stored job, if the two are the same job."""
        may_return = self.is_interrupted or self.is_cached or self.config.resume == "require"
        return not self.is_finished or self.is_shorter or may_return
