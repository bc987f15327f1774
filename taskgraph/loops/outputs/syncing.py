"""Sync the output files and the journal to disk before a checkpoint is written.

A resume from a checkpoint needs everything that earlier steps wrote. Without a sync, a host that crashes could lose
that data from its page cache, while the checkpoint survives.
"""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from taskgraph.loops.outputs.own_logs import OwnLogs
from taskgraph.state.outputs.locks import opened

LIMIT_S = 15.0
"""How many seconds a checkpoint waits for the sync."""
MANY_FILES = 200
"""With more files than this, it is faster to sync their whole file systems."""
WRITTEN_BACK_S = 120.0
"""How many seconds after the end of a segment the kernel has surely written its files back by itself."""


class Syncer:
    """Syncs the files that one rank and its children have changed.

    The rank's own logs list those files. Logs older than `WRITTEN_BACK_S` are ignored, and so are merged ones, which
    are at least that old.

    Parameters
    ----------
    own
        The logs of the rank.
    unrecorded
        Returns a context in which the journal ignores the calling thread.
    """

    def __init__(self, own: OwnLogs, unrecorded: Callable[[], AbstractContextManager[None]]) -> None:
        self._own, self._unrecorded = own, unrecorded
        self._next = 0
        self._thread: threading.Thread | None = None

    def note_boundary(self, ended: int) -> None:
        """Note that the segment `ended` is over."""
        self._own.end_segment(ended, WRITTEN_BACK_S)

    def sync(self, root: Path, segment: int) -> list[Path]:
        """Sync all changes up to and including the still open `segment`. Return the paths that were not synced."""
        with self._unrecorded():
            pending = self._changed(root)
        if pending and not (self._thread is not None and self._thread.is_alive()):
            # Sync in a thread: a call to a hung file system cannot be interrupted, and must not block the checkpoint.
            self._thread = threading.Thread(target=self._sync, args=(pending,), name="taskgraph-sync", daemon=True)
            self._thread.start()
            self._thread.join(LIMIT_S)
        failed = list(pending)
        if not failed:
            self._next = segment
        return failed

    def _changed(self, root: Path) -> set[Path]:
        logs, own = self._own.logs, self._own.spans(self._next)
        records = [one for one in logs.read(own, is_strict=False) if one.kind != "cached"]
        paths = {root / path for one in records for path in one.paths}
        paths |= {logs.directory / one.other for one in records if one.kind == "bytes" and one.other}
        for span in own:
            paths |= {logs.directory / name for name in (*span.names, f"{span.first}.log")}
        return paths | {path.parent for path in paths}

    def _sync(self, pending: set[Path]) -> None:
        """Sync the paths in `pending`, and remove each one from the set once it is synced."""
        with self._unrecorded():
            if len(pending) > MANY_FILES and _sync_file_systems({path.parent for path in pending}):
                pending.clear()
            for path in list(pending):
                with suppress(OSError):
                    _sync_path(path)
                    pending.discard(path)


def _sync_path(path: Path) -> None:
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # the file is gone or unreadable
        if path.is_file():
            with opened(path) as file:
                os.fsync(file.fileno())
        elif path.is_dir():
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            with suppress(OSError):  # some file systems cannot sync a directory
                os.fsync(fd)
            os.close(fd)


def _sync_file_systems(directories: Collection[Path]) -> bool:
    by_device = {}
    for directory in directories:
        with suppress(OSError):
            by_device[directory.stat().st_dev] = directory
    try:
        descriptors = [os.open(directory, os.O_RDONLY | os.O_DIRECTORY) for directory in by_device.values()]
    except OSError:
        return False
    results = [ctypes.CDLL(None).syncfs(fd) for fd in descriptors]
    for fd in descriptors:
        os.close(fd)
    return not any(results)
