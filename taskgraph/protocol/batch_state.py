"""What a batch system says of a job, as far as a keeper acts on it."""

from enum import Enum, auto


class BatchState(Enum):
    """The state of the batch job that a process was started in."""

    RUNS = auto()
    """The job runs, or its state is unknown."""
    DESERTED = auto()
    """Slurm has removed the host of the batch script from the job, but keeps the job running. It will never finish."""
    OVER = auto()
    """The job has ended, or was requeued."""
