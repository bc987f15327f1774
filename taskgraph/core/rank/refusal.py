"""Print a refusal once for a host, although each of its ranks ends with it."""

from __future__ import annotations

import sys
from types import TracebackType

from taskgraph.core.rank.error_ending import users_traceback
from taskgraph.core.system.once import is_first_on_host
from taskgraph.errors import UsageError
from taskgraph.notices import notice, write_lines


def print_refusals_once() -> None:
    """Take the place of Python's hook for an exception that ends the program, unless the program has its own."""
    if sys.excepthook is sys.__excepthook__:
        sys.excepthook = _print


def is_first_to_print(error: BaseException) -> bool:
    """Return False for a refusal that another rank of this host prints."""
    return not isinstance(error, UsageError) or is_first_on_host(str(error))


def _print(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
    if not isinstance(error, UsageError):
        sys.__excepthook__(kind, error, frames)
        return
    text = users_traceback(error) or notice(f"{error}\n")  # first: the launcher may kill all once the others exit
    if is_first_to_print(error):
        write_lines(sys.stderr, [text.removesuffix("\n")])
