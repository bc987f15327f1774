"""What a rank tells its waiter, in two bytes of shared memory: its `Stage`, and an exit status that counts as 0."""

from enum import IntEnum


class Stage(IntEnum):
    """How far a rank is, which decides what its end means."""

    OUTSIDE = 0
    """Before, between or after jobs. The launcher judges its end."""
    IN_JOB = 1
    """In a job that can go on without it. Any end is a death."""
    WITHOUT_MPI = 2
    """After a job that has lost a rank. It exits without ``MPI_Finalize``, which the launcher takes for a failure."""
