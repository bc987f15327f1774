"""Decide whether to requeue a batch job whose script has ended without the result of its program.

Slurm requeues a job when it notices the failure of a node. But ``mpirun`` may notice first, and even return 0. The
script then ends, and Slurm starts the jobs that depend on its success. A requeue while the job is still COMPLETING
prevents that.

A requeue would also revive a cancelled job, and ``scontrol`` shows the same after ``scancel`` as after the end of a
script. They differ only in a line that Slurm writes to the job's standard error if the script is still running:
https://github.com/SchedMD/slurm/blob/slurm-22-05-8-1/src/slurmd/slurmstepd/req.c
"""

from __future__ import annotations

import re

from taskgraph.data_classes import dataclass

MOST_RESTARTS = 20
"""A job that has been restarted this many times, for whatever reason, is not requeued."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EndedBatchJob:
    """The facts about a batch job whose script has ended before the program had finished.

    Attributes
    ----------
    loss
        A description of the lost host or daemon. Empty: there is no evidence of a loss.
    restarts
        How often the job had been restarted when this run began.
    is_queued
        Whether the job has been requeued since this run began.
    allows_requeue
        Whether the user and the site allow a requeue.
    was_cut_off
        Whether Slurm has ended the script, after ``scancel`` for example. None: the output file cannot be read.
    """

    loss: str
    restarts: int
    is_queued: bool
    allows_requeue: bool
    was_cut_off: bool | None


def why_not_requeue(job: EndedBatchJob) -> str | None:
    """Return why a job must not be requeued, or None if it should be.

    The reason is empty if the user would not expect a requeue, so that there is nothing to report.
    """
    if job.is_queued or job.was_cut_off or not job.loss:
        return ""
    if not job.allows_requeue:
        return "it was submitted without --requeue"
    if job.was_cut_off is None:
        return "its output file cannot be read, which would show whether it was cancelled"
    if job.restarts >= MOST_RESTARTS:
        return f"it has been restarted {job.restarts} times"
    return None


def shows_cancellation(line: str, job_number: str) -> bool:
    """Return whether a line of output is Slurm's notice that it ends the script of a job."""
    return re.search(rf"\*\*\* JOB {job_number} ON \S+ (CANCELLED|FAILED)", line) is not None


def is_of_requeue(line: str) -> bool:
    """Return whether Slurm's notice of cancellation is due to a requeue. Such a notice may stem from an earlier run."""
    return re.search(r"DUE TO (JOB REQUEUE|PREEMPTION|NODE FAILURE)", line) is not None


def shows_lost_daemon(line: str) -> bool:
    """Return whether a line of output is Open MPI's notice that it has lost its daemon on another host."""
    return "has lost communication with a remote daemon" in line
