"""Let one rank of a host say what all of them have found."""

from __future__ import annotations

import os
import socket
import zlib
from contextlib import suppress
from functools import cache

from taskgraph.system.waiter.fork import parent_of_ranks


def is_first_on_host(subject: str) -> bool:
    """Return False if another live rank of this launch and machine has asked about the same subject before."""
    return _claim(subject) is not None


@cache
def _claim(subject: str) -> int | None:
    """Return the descriptor of a socket whose name tells the other children of the launcher, or None if one has it."""
    with socket.socket(socket.AF_UNIX) as claim, suppress(OSError):
        number = zlib.crc32(subject.encode(errors="replace"))
        claim.bind(f"\0taskgraph-{os.getuid()}-{parent_of_ranks()}-says-{number}")
        return claim.detach()
    return None
