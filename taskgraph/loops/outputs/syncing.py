"""Sync the outputs and the journal to the disk, so that a checkpoint does not outlast the files that it counts on."""

from __future__ import annotations

import ctypes
import os
import threading
from collections.abc import Callable, Collection
from contextlib import AbstractContextManager, suppress
from pathlib import Path

from taskgraph.loops.outputs.locks import opened
from taskgraph.loops.outputs.logs import ChangeLogs

LIMIT_S = 15.0
"""A checkpoint waits so long for the disk."""
MANY_FILES = 200
"""With more files it is faster to sync their file systems as a whole."""


class Syncer:
    """Syncs what one rank and its children have changed.

    Its logs say what that is. Merged ones are two minutes old, and the kernel has written their files by then.

    Parameters
    ----------
    unrecorded
        Returns a context in which the journal ignores the calling thread.
    """

    def __init__(self, process: int, unrecorded: Callable[[], AbstractContextManager[None]]) -> None:
        self._own, self._unrecorded = f".{process:x}.", unrecorded
        self._next = 0
        self._thread: threading.Thread | None = None

    def sync(self, logs: ChangeLogs, root: Path, segment: int) -> list[Path]:
        """Sync all that has changed, up to a segment that is still being written. Return what has failed."""
        with self._unrecorded():
            pending = self._changed(logs, root)
        if pending and not (self._thread is not None and self._thread.is_alive()):
            # A file system that hangs cannot be interrupted, and must not keep the checkpoint from being written.
            self._thread = threading.Thread(target=self._sync, args=(pending,), name="taskgraph-sync", daemon=True)
            self._thread.start()
            self._thread.join(LIMIT_S)
        failed = list(pending)
        if not failed:
            self._next = segment
        return failed

    def _changed(self, logs: ChangeLogs, root: Path) -> set[Path]:
        try:
            spans = [one for one in logs.spans() if one.first >= self._next]
        except OSError:
            return set()
        own = [one._replace(names=tuple(name for name in one.names if self._own in name)) for one in spans]
        records = [one for one in logs.read(own, is_strict=False) if one.kind != "cached"]
        paths = {root / path for one in records for path in one.paths}
        paths |= {logs.directory / one.other for one in records if one.kind == "bytes" and one.other}
        for span in own:
            paths |= {logs.directory / name for name in (*span.names, f"{span.first}.log") if span.names}
        return paths | {path.parent for path in paths}

    def _sync(self, pending: set[Path]) -> None:
        """Sync some paths, and take each out of the set when it is done."""
        with self._unrecorded():
            if len(pending) > MANY_FILES and _sync_file_systems({path.parent for path in pending}):
                pending.clear()
            for path in list(pending):
                with suppress(OSError):
                    _sync_path(path)
                    pending.discard(path)


def _sync_path(path: Path) -> None:
    with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # it is gone, or not for us to read
        if path.is_file():
            with opened(path) as file:
                os.fsync(file.fileno())
        elif path.is_dir():
            fd = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
            with suppress(OSError):  # not each file system can sync a directory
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
