"""Let the process of pytest stand for several runs of a script. To taskgraph, all jobs of a process are one run."""

from taskgraph.core.snapshots import log_file
from taskgraph.core.stored import after_job, same_name


def end_program() -> None:
    """Do what the exit of a script does. The next job is the first of a new run."""
    after_job.PROGRAM_END.close(0)
    forget_program()


def forget_program() -> None:
    """Forget the jobs so far without touching their stores, as a killed script does."""
    same_name._known.clear()
    log_file._taken.clear()
    after_job.PROGRAM_END.__init__()
