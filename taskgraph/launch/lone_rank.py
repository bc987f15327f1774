"""Hide Open MPI's variables from a single rank that they have misled.

Some libraries take ``OMPI_COMM_WORLD_SIZE`` as a request to run in parallel, whatever its value, and then fail at their
import. Others need it. So the variables are hidden only after such a failure, or if the user asks. MPI itself finds its
launcher through the variables of PMIx, which stay.
"""

from __future__ import annotations

import traceback
from collections.abc import Mapping, Sequence

from taskgraph.core.system.launcher import LONE_RANK

_SIZE = "OMPI_COMM_WORLD_SIZE"
_VARIABLES = [f"OMPI_COMM_WORLD_{name}" for name in ("SIZE", "RANK", "LOCAL_SIZE", "LOCAL_RANK", "NODE_RANK")]
_SCRIPT = f'[ -z "$PMIX_RANK" ] || {{ unset {" ".join(_VARIABLES)}; export {LONE_RANK}=1; }}; exec "$@"'

MISLED = (
    f"the failing code reads {_SIZE}, which Open MPI sets even for one rank. The next launch hides it; set "
    f"{LONE_RANK}=1 to hide it from the start"
)
MAYBE_MISLED = (
    f"if the program works under plain python, {_SIZE} may have misled a library: set {LONE_RANK}=1 to hide it"
)


def without_variables(program: Sequence[str]) -> list[str]:
    """Return a command that runs a program without the variables."""
    return ["/bin/sh", "-c", _SCRIPT, "sh", *program]


def is_misled(error: BaseException, environ: Mapping[str, str]) -> bool:
    """Return True if this is the only rank, and the function or module that has raised names the variable."""
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    return environ.get(_SIZE) == "1" and any(_SIZE in frame.f_code.co_consts for frame in frames[-1:])
