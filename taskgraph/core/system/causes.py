"""Tell the exceptions of a failed device from those of the program."""

from collections.abc import Callable
from enum import Enum, auto


class Cause(Enum):
    """The cause of a library's exception, if it is not the program. Members are ordered from most to least certain."""

    DEVICE = auto()
    """A device of this host."""
    UNKNOWN = auto()
    """Something that names no host, as after a timeout."""


fault_judges: list[Callable[[BaseException], Cause | None]] = []
"""The functions of adapters that return the cause of an exception. None: the program, for all that they know."""


def fault_of(error: BaseException | None) -> Cause | None:
    """Return what has failed, given an exception or one that it has caused. None: the program has."""
    seen: list[BaseException] = []
    while error is not None and not any(error is one for one in seen):
        seen.append(error)
        error = error.__cause__ or error.__context__
    found = {judge(one) for one in seen for judge in fault_judges}
    return next((fault for fault in Cause if fault in found), None)
