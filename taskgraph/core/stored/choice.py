"""Choose which of the stored jobs of a name corresponds to the new one. The store numbers them from 1.

The first of these that exists is the job's:

1. A job that is the same computation. Among several, the position in the program decides.
2. With ``resume="changed"`` or ``"require"``, the job that the user means.
3. A job at the same position that makes the new one stop, by the table in `rules`.
4. A job at the same position that nobody will miss. The new job replaces it.
5. A number without checkpoints.
"""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace

from taskgraph.core.stored.differences import Certainty, JobPart
from taskgraph.core.stored.rules import StartAction, decide
from taskgraph.core.stored.stored_job import StoredJob
from taskgraph.data_classes import NamedTuple

LITTLE_WORK_S = 60.0
"""A job that has run for less time is not kept once its code is gone."""


class NumberChoice(NamedTuple):
    """The result of `choose_number`.

    Attributes
    ----------
    number
        The stored job that the new one takes. None: it needs a new number.
    kept
        The job at the same position that it leaves alone, although it may be meant to continue it.
    rivals
        The jobs among which ``resume="changed"`` cannot choose.
    """

    number: int | None = None
    kept: int | None = None
    rivals: tuple[int, ...] = ()


def choose_number(position: int, jobs: Mapping[int, StoredJob]) -> NumberChoice:
    """Choose among the stored `jobs` that a job at some position may take."""
    if not any(job.is_of_use for job in jobs.values()):  # then the numbers follow the program's order
        jobs = {number: job for number, job in jobs.items() if job.is_here}
    newest = sorted(jobs, key=lambda number: -jobs[number].manifest.written)
    here = [number for number in newest if jobs[number].is_here]
    same = [number for number in newest if _is_same(jobs[number])]
    if any(jobs[number].is_interrupted for number in same):  # prefer these to the jobs of runs that have ended
        same = [number for number in same if jobs[number].is_of_use]
    best = min(same, key=lambda number: _distance(jobs[number], position), default=None)
    resume = next((job.config.resume for job in jobs.values()), "auto")
    if resume == "changed" and not (best is not None and jobs[best].is_of_use) and (choice := _meant(jobs, here)):
        return choice
    if best is not None:
        return NumberChoice(best)
    if resume == "require" and here:
        return NumberChoice(min(here, key=lambda number: not jobs[number].has_same_command))
    for number in sorted(here, key=lambda number: not _is_in_the_way(jobs[number])):
        if _is_in_the_way(jobs[number]) or _is_dispensable(jobs[number]):
            return NumberChoice(number)
    closest = sorted(here, key=lambda number: (not jobs[number].has_same_command, len(jobs[number].essential)))
    return NumberChoice(kept=next(iter(closest), None))


def _is_same(job: StoredJob) -> bool:
    # Each command has its own cached results, unless the user vouches that the command makes no difference.
    is_of_other_command = job.is_finished and job.is_cached and not (job.has_same_command or job.is_vouched)
    return not job.essential and (job.is_shorter or not is_of_other_command)


def _distance(job: StoredJob, position: int) -> tuple[object, ...]:
    is_unlike = bool(job.select(JobPart.COMPUTATION, Certainty.DRAWN))
    has_other_end = job.manifest.epochs != job.config.epochs
    of_program = not job.has_same_command, not job.is_same_program
    return is_unlike, has_other_end, job.position < position, job.position, job.is_finished, *of_program


def _meant(jobs: Mapping[int, StoredJob], here: list[int]) -> NumberChoice | None:
    """Return the work that ``resume="changed"`` continues, if there is any."""
    # A script that skips its finished trials has shifted the positions, but an edit leaves the trial's values alone.
    alike = [number for number, job in jobs.items() if not job.select(JobPart.PARAMETERS)]
    among = alike if alike and set(alike).isdisjoint(here) else here
    found = {number: jobs[number] for number in among if not jobs[number].is_finished or jobs[number].is_shorter}
    of_command = [number for number, job in found.items() if job.has_same_command and not job.select(JobPart.INPUTS)]
    if of_command:
        return NumberChoice(max(of_command, key=lambda number: jobs[number].manifest.name.boundary))
    if len(found) > 1:
        return NumberChoice(rivals=tuple(sorted(found)))
    return NumberChoice(min(found)) if found else None


def _is_in_the_way(job: StoredJob) -> bool:
    """Return whether an unfinished job makes the new one stop, or would do so without ``resume="never"``."""
    by_default = replace(job, config=replace(job.config, resume="auto"))
    return not job.is_finished and decide(by_default).action is StartAction.REFUSE


def _is_dispensable(job: StoredJob) -> bool:
    """Return whether another computation may replace a job, since no command could make much use of it."""
    is_gone = job.select(JobPart.CODE) or (job.has_same_command and job.select(JobPart.SOURCES))
    if is_gone and job.worked_s is not None and job.worked_s < LITTLE_WORK_S and not job.is_cached:
        return True
    is_cached_trial = job.is_cached and job.select(JobPart.PARAMETERS, Certainty.CERTAIN | Certainty.DRAWN)
    # The journal of `taskgraph.steps` keeps what a job overwrites of the finished one that it replaces.
    is_own = job.has_same_command or (job.config.needs.calls_engine and not job.is_cached)
    return job.is_finished and is_own and not (job.is_shorter or is_cached_trial)
