"""Choose which of the stored jobs of a name corresponds to the new one. The store numbers them from 1.

A job's *parameters* are its seed, its number of tasks, its ``inputs=``, and how its tasks begin. Without ``inputs=``
they include the plain values that the code of its tasks reads.
"""

from __future__ import annotations

import itertools
from collections.abc import Iterable, Mapping, Set
from typing import NamedTuple

from taskgraph.core.protocol.paths import differing
from taskgraph.core.stored.differences import Certainty, Differences, JobDifference, JobPart, Phrase
from taskgraph.core.stored.stored_job import StoredJob


class NumberChoice(NamedTuple):
    """The number that a job takes, and that of a job which it leaves alone although it may be meant to continue it."""

    number: int
    kept: int | None = None


def choose_number(position: int, jobs: Mapping[int, StoredJob], taken: Set[int]) -> NumberChoice:
    """Choose a job's number, given the stored `jobs` that it may take and the numbers in use (`taken`).

    1. A job with the same parameters wins. Among several the position decides, and at one position unfinished work.
    2. Otherwise the program may have been edited, and the job takes the one at its position.
    3. If there is none, or that one has to be kept, the job gets a number without checkpoints.
    """
    free = {number: job for number, job in jobs.items() if not reasons_to_keep(job)}
    here = [number for number, job in free.items() if job.position == position]

    def preference(number: int) -> tuple[object, ...]:
        job = jobs[number]
        age = number if job.is_finished else -job.manifest.written
        is_unlike, has_other_command = _has_other_data(job) or bool(job.lengths), bool(job.select(JobPart.COMMAND))
        return is_unlike, job.position < position, job.position, job.is_finished, has_other_command, age

    matches: list[int] = []
    if any(job.is_of_use for job in jobs.values()):  # otherwise the numbers follow the program's order
        matches = [number for number, job in free.items() if not job.parameters]
        stated = JobPart.INPUTS | JobPart.TASKS
        if not matches and here and all(jobs[number].select(stated) for number in here):
            # These jobs differ in their inputs or tasks, so a differing global value may be mere noise, like a seed.
            matches = [number for number, job in free.items() if not job.select(stated | JobPart.SIZE)]
    if any(jobs[number].is_interrupted for number in matches):  # prefer these to jobs of older runs at this position
        matches = [number for number in matches if jobs[number].is_of_use]
    unused = next(one for one in itertools.count(position) if one not in jobs and one not in taken)
    number = min(matches or here, key=preference, default=unused)
    if number in matches and jobs[number].is_of_use:
        return NumberChoice(number)
    kept = (one for one, job in jobs.items() if one not in free and job.position == position)
    return NumberChoice(number, max(kept, default=None))


def reasons_to_keep(job: StoredJob) -> Differences:
    """Return the differences for which the new job may neither continue nor replace a stored one."""
    resume = job.config.resume
    if resume in ("require", "changed"):
        return ()
    if job.distinction is not None and (differences := job.parameters + job.lengths):
        return differences
    if job.is_shorter and resume != "never":
        return (job.parameters if resume == "idempotent" else job.select(JobPart.INPUTS)) + job.select(JobPart.NUMBERS)
    if not job.is_finished or resume != "idempotent":
        return ()
    if not job.parameters and job.select(JobPart.COMMAND) and (_has_other_data(job) or not job.is_vouched):
        return (JobDifference(JobPart.COMMAND, "the command", Phrase.DIFFERS),)
    return job.parameters


def _has_other_data(job: StoredJob) -> bool:
    return bool(job.select(JobPart.DATA, Certainty.ANY))


def resembles_another(own: Mapping[str, int], stored: Mapping[str, int], others: Iterable[Mapping[str, int]]) -> bool:
    """Return whether the parameters `own` match one of `others` better than they match `stored`.

    A parameter that changes in each run differs from both, so it does not affect the answer.
    """
    from_stored = set(differing(own, stored, only_common=True))
    return any(from_stored <= one.keys() and set(differing(own, one, only_common=True)) < from_stored for one in others)
