"""Guess from its name whether a call in the user's program waits for other ranks.

The engine cannot see the program's own messages, so the name of the called function is the only evidence.
"""

from __future__ import annotations

import re
from collections.abc import Iterable

_COLLECTIVES = "all_?reduce|all_?gather|all_?to_?all|barrier|bcast|exscan|reduce_scatter|neighbor_all|sendrecv"
_CERTAIN = re.compile(
    rf"(?i:{_COLLECTIVES})\w*|[sS]?send|Send|[rR]ecv|(?i:i?m?probe|wait(all|any|some)?)|Test(all|any|some)?"
    r"|(Gather|Scatter)v?|Reduce|Scan|Fence|monitored_barrier"
)
"""Names of calls that wait for other ranks, whatever object they are called on."""
_LIKELY = re.compile(r"(reduce|gather|scatter|scan|broadcast|send|recv)(_\w+)?")
"""Names that count only if they are called on a communicator, because NumPy, PyTorch and Matplotlib use them too."""
_COMMUNICATOR = re.compile("comm|world|cart|mpi|^dist$", re.IGNORECASE)

BACKWARD = "run_backward"
"""PyTorch's backward pass. Besides computing, it waits for other ranks under DistributedDataParallel."""


def blocks(name: str, owners: Iterable[str]) -> bool:
    """Return whether a call of the function `name` waits for other ranks.

    `owners` are the names that precede it in the expression, such as ``self`` and ``comm`` in ``self.comm.reduce()``.
    """
    return bool(_CERTAIN.fullmatch(name) or (_LIKELY.fullmatch(name) and any(map(_COMMUNICATOR.search, owners))))


def may_block(line: str) -> bool:
    """Return whether a line of source code contains a call that may wait for other ranks."""
    return any(name == BACKWARD or blocks(name, ["comm"]) for name in re.findall(r"(\w+)\(", line))
