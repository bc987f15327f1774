"""Find the files that may have changed behind the back of the journal, where its library is not preloaded."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable
from contextlib import suppress

MOST_ENTRIES = 20_000
"""The search ends after so many, since the working directory may hold a data set."""


def changed_since(root: str, time_ns: int, follows: Callable[[str], bool]) -> list[str]:
    """Return the files below a directory that were written after a time."""
    found, directories, seen = [], [root], 0
    while directories and seen < MOST_ENTRIES:
        with suppress(OSError), os.scandir(directories.pop(0)) as entries:
            for entry in entries:
                if (seen := seen + 1) > MOST_ENTRIES:
                    break
                if not follows(entry.path):
                    continue
                if entry.is_dir(follow_symlinks=False):
                    directories.append(entry.path)
                elif (
                    entry.is_file(follow_symlinks=False) and entry.stat().st_size and entry.stat().st_mtime_ns > time_ns
                ):
                    found.append(entry.path)
    return found


def cut_short(streams: Iterable[tuple[str, int]]) -> list[str]:
    """Return the files that end before the offsets at which they were being written."""
    return [path for path, offset in streams if os.path.isfile(path) and os.path.getsize(path) < offset]
