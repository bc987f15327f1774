"""Detect that a relaunched program has skipped jobs, as a parameter sweep does with its finished trials.

The supervisor numbers a program's jobs in the order in which they start, and snapshots are inherited by job number. If
the relaunched program skips a job, the interrupted job gets a lower number, and a different job gets the old number.
The interrupted job is then *displaced*, and the other job must not inherit its snapshots. To recognize a job under a
new number, each graph records digests of its tasks' initial state with the supervisor.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import replace

import xxhash

from taskgraph.config import Config
from taskgraph.core.checkpoints.beginning import identity
from taskgraph.core.protocol.checkpoints import inputs_of
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.supervised import SupervisedAttempt
from taskgraph.ids import Rank


def note_beginning(attempt: SupervisedAttempt, rank: Rank, config: Config, tasks: Iterable[Replica]) -> None:
    """Record with the supervisor how each of `tasks` began.

    Each digest covers the job's name and inputs, and the task's state after `init`.
    """
    job = re.sub(r"\.job\d+$", "", config.name), inputs_of(config)
    began = {one.id: ascii((job, sorted(identity(one.began).items()))) for one in tasks if one.began}
    digests = {task: xxhash.xxh3_64_intdigest(text.encode()) for task, text in began.items()}
    if digests:
        attempt.began(rank, json.dumps(digests))


def forget_if_displaced(attempt: SupervisedAttempt) -> bool:
    """Return True, and mark it as ended, if the interrupted job with this number has restarted under a lower one.

    Only ranks on the supervisor's machine can detect this. A different initial state alone is not evidence: a job
    without a fixed seed starts differently in each attempt, and is still the same job.
    """
    earlier = [replace(attempt, number=number) for number in range(attempt.number)]
    interrupted = next((one for one in reversed(earlier) if one.has_begun), None)
    if interrupted is None or interrupted.has_ended:
        return False
    own = _beginning(interrupted)
    is_displaced = any(
        _are_alike(own, _beginning(replace(attempt, number=number, job=job)))
        for job in range(attempt.job)
        if not _are_alike(own, _beginning(replace(interrupted, job=job)))
        for number in range(interrupted.number + 1, attempt.number + 1)
    )
    if is_displaced:
        interrupted.ended(Ending(status=0))
    return is_displaced


def _beginning(attempt: SupervisedAttempt) -> dict[str, int]:
    return {task: digest for note in attempt.beginnings() for task, digest in json.loads(note).items()}


def _are_alike(one: Mapping[str, int], other: Mapping[str, int]) -> bool:
    common = one.keys() & other.keys()
    return bool(common) and all(one[task] == other[task] for task in common)
