"""Tell whether the content of a file has changed. The supervisor does that too, so this must not import NumPy."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable
from contextlib import suppress

import xxhash

from taskgraph.core.protocol.paths import listed
from taskgraph.notices import say

MOST_HASHED = 64 << 20
"""Of a larger file, size and time stand for the content."""


def is_same_content(digest: str, other: str, *, is_copy: bool) -> bool:
    """Compare two results of `digest_of_file`. The copy of a large file has another time, so its size decides."""
    if is_copy:
        return digest.partition(" at ")[0] == other.partition(" at ")[0]
    return digest == other


def digest_of_file(path: str, most_hashed: int = MOST_HASHED) -> str:
    """Return a digest of a file, or an empty text if it is no ordinary file."""
    if path.startswith(("/proc/", "/sys/", "/dev/")) and not path.startswith("/dev/shm/"):
        return ""
    try:
        status = os.stat(path)
        if not stat.S_ISREG(status.st_mode):
            return ""
        if status.st_size > most_hashed:
            return f"{status.st_size} bytes at {status.st_mtime_ns}"
        with open(path, "rb") as file:
            return xxhash.xxh3_128_hexdigest(file.read())
    except OSError:
        return ""


def shown(path: str) -> str:
    """Return an absolute path for a message: without the working directory, if it lies there."""
    with suppress(OSError):  # that directory has been removed
        return path.removeprefix(os.path.join(os.getcwd(), ""))
    return path


def list_changes(paths: Iterable[str], since: str) -> None:
    """Say which files have changed, if any."""
    if names := [shown(path) for path in dict.fromkeys(paths)]:
        say(f"the job continues with files that have changed since {since}: {listed(names)}")
