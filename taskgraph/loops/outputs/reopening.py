"""Connect the file objects that a resume has restored to their files, after those files have been rolled back.

Variables are restored before files are, so a restored stream is not connected to any file at first. Until then it waits
in `taskgraph.state.reopened.waiting`.
"""

from __future__ import annotations

import os
from collections.abc import Callable

from taskgraph.state.reopened import waiting


def connect_restored(moved: Callable[[str], str]) -> dict[str, bool]:
    """Reopen the file of each waiting stream at the saved offset, or at its end if the file's size has changed.

    Parameters
    ----------
    moved
        Maps a path in the snapshot to the file's current path.

    Returns
    -------
    dict
        For each path, whether the file has the size that it had at the boundary.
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
