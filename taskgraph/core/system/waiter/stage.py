"""What a rank tells its waiter: its `Stage`, the status of its finished job, and whether it is the main rank.

These are three bytes of shared memory. The rank keeps them up to date, because it cannot report anything once it is
killed, and the waiter reads them only after the rank has ended.
"""

from enum import IntEnum


class Stage(IntEnum):
    """How far a rank has come, which decides how the waiter treats its exit."""

    OUTSIDE = 0
    """Before, between or after jobs. The waiter passes the rank's exit on to the launcher."""
    IN_JOB = 1
    """In a job that can go on without it. Any exit counts as a death, even one with status 0."""
    WITHOUT_MPI = 2
    """After a job that has lost a rank. It exits without ``MPI_Finalize``, which the launcher takes for a failure."""
    IN_JOB_OVER_UCX = 3
    """Like `IN_JOB`, but the MPI of the other ranks must not hear of its death."""
