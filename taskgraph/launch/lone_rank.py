"""Hide Open MPI's variables from a program without MPI that runs on a single rank.

Some libraries take ``OMPI_COMM_WORLD_SIZE`` as a request to run in parallel, whatever its value, and then fail at their
import. MPI itself finds its launcher through the variables of PMIx, which stay.
"""

from __future__ import annotations

import traceback
from collections.abc import Mapping, Sequence

from taskgraph.system.driver_source import shows_mpi, shows_steps, shows_tasks
from taskgraph.system.launcher import LONE_RANK

_PREFIX = "OMPI_COMM_WORLD_"
_VARIABLES = [_PREFIX + name for name in ("SIZE", "RANK", "LOCAL_SIZE", "LOCAL_RANK", "NODE_RANK")]
_SCRIPT = f'[ -z "$PMIX_RANK" ] || {{ unset {" ".join(_VARIABLES)}; export {LONE_RANK}=1; }}; exec "$@"'


def as_lone_rank(program: Sequence[str], environ: Mapping[str, str]) -> Sequence[str]:
    """Return the command of the only rank. A program that may need the variables keeps them."""
    if LONE_RANK in environ:
        hides = environ[LONE_RANK] == "1"
    else:
        hides = (shows_steps(program) or shows_tasks(program)) and not shows_mpi(program, _VARIABLES)
    return ["/bin/sh", "-c", _SCRIPT, "sh", *program] if hides else program


def hint_for(error: BaseException, environ: Mapping[str, str]) -> str:
    """Return what to try if a single rank has failed in code that names one of the variables, or an empty string."""
    codes = (frame.f_code for frame, _ in traceback.walk_tb(error.__traceback__))
    texts = (constant for code in codes for constant in code.co_consts if isinstance(constant, str))
    if (name := next((text for text in texts if text in _VARIABLES), None)) is None:
        return ""
    if environ.get(f"{_PREFIX}SIZE") == "1":
        return f"the failing code looks at {name}, which Open MPI sets even for one rank. {LONE_RANK}=1 hides it"
    if environ.get(LONE_RANK) == "1":
        return f"the failing code looks at {name}, which is hidden from a single rank. {LONE_RANK}=0 keeps it"
    return ""
