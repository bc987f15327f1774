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


def count_of_environment(environ: Mapping[str, str]) -> int | None:
    """Return the number of threads that the user's variables ask for, or else Slurm's CPUs per task, or None."""
    names = [name for name in USUAL if name != OPENMP or environ.get(name) != environ.get(SUPPLIED)]
    return next(filter(None, (count_in(environ.get(name, "")) for name in (*names, "SLURM_CPUS_PER_TASK"))), None)
