"""The environment variables that say how many threads a numeric library starts."""

from __future__ import annotations

from collections.abc import Mapping

OPENMP = "OMP_NUM_THREADS"
"""Every BLAS and PyTorch also follow this variable, unless their own is set."""

USUAL = (OPENMP, "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS", "GOTO_NUM_THREADS")

SUPPLIED = "TG_SUPPLIED_THREADS"
"""The value that ``taskgraph run`` has given to `OPENMP`, which is therefore not the user's choice."""


def count_in(value: str) -> int | None:
    """Return the number of threads in a variable, or None. OpenMP allows a list, which begins with the outer level."""
    first = value.partition(",")[0].strip()
    return int(first) or None if first.isdecimal() else None


def count_of_slurm(environ: Mapping[str, str], ranks: int) -> int | None:
    """Return Slurm's CPUs per task, or None. If the first host has too few for its `ranks`, return their share."""
    per_task = count_in(environ.get("SLURM_CPUS_PER_TASK", ""))
    by_host = environ.get("SLURM_JOB_CPUS_PER_NODE") or environ.get("SLURM_CPUS_ON_NODE", "")  # such as "32(x2),16"
    of_host = count_in(by_host.partition("(")[0])
    if per_task is None or of_host is None:
        return per_task
    return min(per_task, max(of_host // ranks, 1))


def count_of_environment(environ: Mapping[str, str], ranks: int) -> int | None:
    """Return the number of threads that the user's variables ask for, or else `count_of_slurm`."""
    names = [name for name in USUAL if name != OPENMP or environ.get(name) != environ.get(SUPPLIED)]
    return next(filter(None, (count_in(environ.get(name, "")) for name in names)), count_of_slurm(environ, ranks))
