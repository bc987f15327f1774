"""Connect the streams that a resume has restored to their files, once these have gone back."""

from __future__ import annotations

import os
from collections.abc import Callable

from taskgraph.state.reopened import waiting


def connect_restored(moved: Callable[[str], str]) -> dict[str, bool]:
    """Let each stream go on where it was, or at the end of a file that has another size now.

    Parameters
    ----------
    moved
        Returns the path that a file has now, given that in the snapshot.

    Returns
    -------
    dict
        Whether each file has the size that it had at the boundary, by path.
    """
    found = {}
    while waiting:
        raw, place = waiting.popitem()
        if raw.closed:
            continue
        path = moved(place.path)
        os.makedirs(os.path.dirname(path), exist_ok=True)
        access = os.O_RDWR if raw.readable() else os.O_WRONLY
        fd = os.open(path, access | os.O_CREAT | os.O_APPEND * place.appends, 0o666)
        size = os.fstat(fd).st_size
        os.lseek(fd, place.offset if size == place.size else size, os.SEEK_SET)
        os.dup2(fd, raw.fileno(), inheritable=False)
        os.close(fd)
        found[path] = size == place.size
    return found
