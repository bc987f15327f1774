"""Print a refusal once for a host, although each of its ranks ends with it."""

from __future__ import annotations

import os
import socket
import sys
import zlib
from contextlib import suppress
from functools import cache
from types import TracebackType

from taskgraph.errors import UsageError
from taskgraph.notices import notice, write_lines
from taskgraph.rank.error_ending import users_traceback
from taskgraph.system.waiter.fork import parent_of_ranks


def print_refusals_once() -> None:
    """Take the place of Python's hook for an exception that ends the program, unless the program has its own."""
    if sys.excepthook is sys.__excepthook__:
        sys.excepthook = _print


def is_first_to_print(error: BaseException) -> bool:
    """Return False for a refusal that another rank of this host prints."""
    return not isinstance(error, UsageError) or _claim(str(error)) is not None


def _print(kind: type[BaseException], error: BaseException, frames: TracebackType | None) -> None:
    if not isinstance(error, UsageError):
        sys.__excepthook__(kind, error, frames)
        return
    text = users_traceback(error) or notice(f"{error}\n")  # first: the launcher may kill all once the others exit
    if is_first_to_print(error):
        write_lines(sys.stderr, [text.removesuffix("\n")])


@cache
def _claim(text: str) -> socket.socket | None:
    """Return a socket whose name tells the other children of the launcher, or None if one of them has it."""
    claim = socket.socket(socket.AF_UNIX)
    with suppress(OSError):
        claim.bind(f"\0taskgraph-{os.getuid()}-{parent_of_ranks()}-says-{zlib.crc32(text.encode(errors='replace'))}")
        return claim
    claim.close()
    return None
