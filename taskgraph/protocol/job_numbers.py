"""Which checkpoints a job gets if its program starts several jobs of one name. They are numbered from 1.

A job's *position* is the number that it gets by counting the jobs before it. That is wrong if the program skips some
this time, as a sweep does with finished trials. So a graph also compares its tasks with those that the checkpoints
began with:

1. Checkpoints that began in the same way win. Among several, the position decides.
2. Without any, the job takes those at its position, since the program may only have been edited.
3. If another job of this run has taken those, the job gets a number that has no checkpoints.
"""

from __future__ import annotations

import itertools
from collections.abc import Set


def needs_comparison(position: int, free: Set[int], resumable: Set[int], used: Set[int]) -> bool:
    """Return whether it matters how the job begins. Finding that out costs a call of each ``init``.

    Parameters
    ----------
    free
        The numbers with checkpoints that the job may take.
    resumable
        Those of them that it would go on from. It would start afresh over the others.
    used
        The numbers of the jobs that this run has finished. One of them is free for a job that gives it more epochs.
    """
    return bool(resumable) and (free != {position} or position in used)


def choose_number(position: int, equal: Set[int], existing: Set[int], used: Set[int]) -> int:
    """Return the number of a job, given the free ones that began as it does, and all that have checkpoints."""
    if equal:
        return min(equal, key=lambda number: (number < position, number))
    if position not in used:
        return position
    return next(number for number in itertools.count(position) if number not in existing and number not in used)
