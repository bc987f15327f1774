"""Tell by its name whether a call waits for other ranks. The program's messages are invisible to the engine."""

from __future__ import annotations

import re
from collections.abc import Iterable

_COLLECTIVES = "all_?reduce|all_?gather|all_?to_?all|barrier|bcast|exscan|reduce_scatter|neighbor_all|sendrecv"
_CERTAIN = re.compile(
    rf"(?i:{_COLLECTIVES})\w*|[sS]?send|Send|[rR]ecv|(?i:i?m?probe|wait(all|any|some)?)|Test(all|any|some)?"
    r"|(Gather|Scatter)v?|Reduce|Scan|Fence|monitored_barrier"
)
_LIKELY = re.compile(r"(reduce|gather|scatter|scan|broadcast|send|recv)(_\w+)?")
"""NumPy, PyTorch and Matplotlib have functions of these names too."""
_COMMUNICATOR = re.compile("comm|world|cart|mpi|^dist$", re.IGNORECASE)

BACKWARD = "run_backward"
"""DistributedDataParallel waits within this call, which also computes."""


def blocks(name: str, owners: Iterable[str]) -> bool:
    """Return whether a call waits, given the names before its own, such as ``self`` and ``comm``."""
    return bool(_CERTAIN.fullmatch(name) or (_LIKELY.fullmatch(name) and any(map(_COMMUNICATOR.search, owners))))


def may_block(line: str) -> bool:
    """Return whether a line of source has a call that may wait."""
    return any(name == BACKWARD or blocks(name, ["comm"]) for name in re.findall(r"(\w+)\(", line))
