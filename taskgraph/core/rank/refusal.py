"""Print an uncaught `UsageError` once per host.

Every rank runs the same script, so when taskgraph refuses an invalid call with a `UsageError` (a *refusal*), all ranks
end with the same error. Python would print it once for each rank.
"""

from __future__ import annotations

import sys
from types import TracebackType

from taskgraph.core.rank.error_ending import users_traceback
from taskgraph.core.system.once import is_first_on_host
from taskgraph.errors import UsageError
from taskgraph.notices import notice, write_lines


def print_refusals_once() -> None:
    """Install a `sys.excepthook` that prints each refusal once per host, unless the program has its own hook."""
    if sys.excepthook is sys.__excepthook__:
        sys.excepthook = _print


def is_first_to_print(error: BaseException) -> bool:
    """Return False if `error` is a refusal that another rank on this host prints."""
    return not isinstance(error, UsageError) or is_first_on_host(str(error))


def _print(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
    if not isinstance(error, UsageError):
        sys.__excepthook__(kind, error, frames)
        return
    # Format the text before claiming it. Once the claim is made, the other ranks exit, and the launcher may kill this
    # one.
    text = users_traceback(error) or notice(f"{error}\n")
    if is_first_to_print(error):
        write_lines(sys.stderr, [text.removesuffix("\n")])
