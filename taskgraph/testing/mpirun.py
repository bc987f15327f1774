"""Choose the ``mpirun``, its flags and the environment of a job that a test starts."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping, Sequence
from functools import lru_cache
from pathlib import Path

from taskgraph.core.system.launcher import LAUNCHERS_OWN
from taskgraph.core.system.mpi_version import built_with
from taskgraph.errors import UsageError
from taskgraph.launch.mpirun import Launcher, find_launcher

_FOREIGN = (*LAUNCHERS_OWN, "OPAL_", "MPIEXEC_", "SLURM_", "TASKGRAPH_")


@lru_cache
def launcher() -> Launcher:
    """Return the launcher that ``taskgraph run`` would use.

    Raises
    ------
    UsageError
        There is none.
    """
    return find_launcher(built_with(), os.environ)


ONE_THREAD = {"OMP_NUM_THREADS": "1"}
"""There may be more ranks than cores, so numerical libraries get one thread per rank."""


def command(ranks: int, program: Sequence[str], *, ulfm: bool = False, flags: Sequence[str] = ()) -> list[str]:
    """Return the command that runs ``python *program`` under MPI.

    Parameters
    ----------
    ranks
        Number of ranks, at least 1. There may be more ranks than cores.
    program
        The script and its arguments.
    ulfm
        Let the surviving ranks continue after the loss of a rank (Open MPI 5).
    flags
        More flags for the launcher.

    Raises
    ------
    UsageError
        `ranks` is below 1, there is no launcher, or the launcher does not support ULFM.
    """
    if ranks < 1:
        raise UsageError(f"ranks={ranks} is out of bounds: use 1 or more")
    found = launcher()
    if ulfm and not found.survives_ranks:
        raise UsageError(f"ulfm=True needs Open MPI 5, but {found.path} belongs to {found.mpi}")
    crowded = ["--oversubscribe", "--bind-to", "none"] if found.mpi.name == "Open MPI" else []
    return [*found.line_start(ulfm=ulfm), *crowded, *flags, "-n", str(ranks), sys.executable, *program]


def environment(environ: Mapping[str, str], tmp: Path) -> dict[str, str]:
    """Return `environ` without the variables that an enclosing job or shell has set for MPI or taskgraph.

    ``PYTHONUNBUFFERED`` is removed too, because it makes Python write a line in several pieces, which then mix with
    those of other ranks. Open MPI gives its ranks a terminal, so each line is still written as soon as it is printed.
    Under other launchers, the program has to flush. ``TASKGRAPH_PROGRESS`` is set to ``off``, since otherwise the
    output would depend on how fast the machine is.

    Parameters
    ----------
    environ
        Usually ``os.environ``.
    tmp
        The job's own directory for temporary files. Whatever is left there was left by this job.
    """
    kept = {name: value for name, value in environ.items() if not name.startswith(_FOREIGN)}
    kept.pop("PYTHONUNBUFFERED", None)
    return {**ONE_THREAD, "TASKGRAPH_PROGRESS": "off", **kept, "TMPDIR": str(tmp)}
