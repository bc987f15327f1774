"""Notice that a relaunched program has skipped jobs, as a sweep does with its finished trials.

The supervisor numbers the jobs of a program in the order of their starts. After a skip the interrupted job has a lower
number, and the job that now has its number must not take over its snapshots. So each graph leaves a note of
how it began.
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
    """Leave a checksum of each of some tasks, as `init` has made it, with the supervisor."""
    job = re.sub(r"\.job\d+$", "", config.name), inputs_of(config)
    began = {one.id: ascii((job, sorted(identity(one.began).items()))) for one in tasks if one.began}
    digests = {task: xxhash.xxh3_64_intdigest(text.encode()) for task, text in began.items()}
    if digests:
        attempt.began(rank, json.dumps(digests))


def forget_if_displaced(attempt: SupervisedAttempt) -> bool:
    """Return True if the interrupted job with this number has since started under a lower one. It then counts as over.

    Only the machine of the supervisor can tell. A job that merely begins otherwise than before, as without a seed, is
    the same job.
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
