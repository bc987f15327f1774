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


def digests_of_files(paths: Iterable[str]) -> dict[str, str]:
    """Return the digests of some files. A program may read a little of each of many, so only the first are hashed."""
    found, room = {}, 4 * MOST_HASHED
    for path in paths:
        with suppress(OSError):
            found[path] = digest_of_file(path, min(room, MOST_HASHED))
            room -= 0 if " " in found[path] else os.path.getsize(path)
    return {path: digest for path, digest in found.items() if digest}


def has_digest(path: str, digest: str) -> bool:
    """Return whether a file still has a digest that `digests_of_files` has returned."""
    return digest == digest_of_file(path, 0 if " " in digest else MOST_HASHED)


def shown(path: str) -> str:
    """Return an absolute path for a message: without the working directory, if it lies there."""
    with suppress(OSError):  # that directory has been removed
        return path.removeprefix(os.path.join(os.getcwd(), ""))
    return path


def list_changes(paths: Iterable[str], since: str) -> None:
    """Say which files have changed, if any."""
    if names := [shown(path) for path in dict.fromkeys(paths)]:
        say(f"the job continues with files that have changed since {since}: {listed(names)}")
