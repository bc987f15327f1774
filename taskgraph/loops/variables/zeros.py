"""Which new arrays begin with zeros, so that those of `np.empty` can be compared between two runs."""

from __future__ import annotations

from enum import IntEnum

from taskgraph.config import Config


class Zeros(IntEnum):
    """The argument of `taskgraph._native.memory.aligned.align_arrays`."""

    NONE = 0
    LARGE = 1
    ALL = 2


def zeros_for(config: Config, *, is_in_loop: bool) -> Zeros:
    """Return which arrays may be compared. Those that a loop has made are stored, and only a check compares them."""
    if config.check is not None:
        return Zeros.ALL
    return Zeros.NONE if is_in_loop else Zeros.LARGE
