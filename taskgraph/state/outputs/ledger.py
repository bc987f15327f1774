"""Store the records of a job's files, and remove them when no run can need them any more.

::

    .taskgraph-outputs/files-JOB.KEY/3          the ledger of task 3: records, of which the last for each file counts
    .taskgraph-outputs/files-JOB.KEY/finished

With a local ``checkpoint=``, the directory is a link to ``.outputs`` beside the job's checkpoints.
"""

from __future__ import annotations

import fcntl
import marshal
import os
import shutil
import struct
import time
import zlib
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path

from taskgraph.core.checkpoints.default_folder import entries
from taskgraph.core.system import invocation
from taskgraph.core.system.file_systems import is_local
from taskgraph.core.system.listing import matching
from taskgraph.ids import TaskId
from taskgraph.state.outputs.marks import FileRecord
from taskgraph.state.outputs.scope import HOME, make_home, remove_if_empty

ABANDONED_S = 7 * 86400
"""The ledgers of a job without checkpoints are removed once they have not changed for this many seconds."""
_FRAME = struct.Struct("<II")
"""The length and the CRC-32 of a record."""
_SLACK = 1 << 20
"""A ledger is rewritten once it has grown by this many bytes, and has doubled."""
_MOST_OPEN = 16
_FINISHED = "finished"


class Ledgers:
    """The ledgers of one job.

    Parameters
    ----------
    root
        The directory of the job.
    name
        The name in `HOME`.
    place
        Where they are, if not there.
    """

    def __init__(self, root: str, name: str, place: Path | None = None) -> None:
        self.root, self.name = root, name
        self._link = Path(root, HOME, f"files-{name}")
        self.directory = place or self._link
        self._lock: int | None = None
        self._open: set[TaskLedger] = set()

    def exist(self) -> bool:
        """Return whether this user has made them."""
        with suppress(OSError):
            return self.directory.stat().st_uid == os.geteuid()
        return False

    @property
    def is_finished(self) -> bool:
        """Whether their job has finished."""
        return (self.directory / _FINISHED).exists()

    def set_finished(self, is_finished: bool) -> None:
        """Note whether their job has finished."""
        with suppress(OSError):
            (Path.touch if is_finished else Path.unlink)(self.directory / _FINISHED)

    def create(self, *, is_linked: bool) -> None:
        """Make their directory, and a link if it lies elsewhere and `is_linked`. Raises OSError."""
        if self.directory == self._link:
            make_home(self.root)
        self.directory.mkdir(0o700, parents=True, exist_ok=True)
        if self._lock is None:
            self._lock = os.open(self.directory, os.O_RDONLY | os.O_CLOEXEC)
            with suppress(OSError):  # the file system has no locks
                fcntl.flock(self._lock, fcntl.LOCK_SH | fcntl.LOCK_NB)
        if is_linked and self.directory != self._link:
            with suppress(OSError):  # only setup code needs the link
                self._link.symlink_to(os.path.relpath(self.directory, make_home(self.root)))

    def may_stay_open(self, ledger: TaskLedger) -> bool:
        """Return whether a ledger may keep its file open, until `release`."""
        if len(self._open) < _MOST_OPEN and is_local(self.directory.stat().st_dev):
            self._open.add(ledger)
        return ledger in self._open

    def release(self) -> None:
        """Note that this process no longer writes them."""
        while self._open:
            self._open.pop().close()
        if self._lock is not None:
            os.close(self._lock)
        self._lock = None

    def is_in_use(self) -> bool:
        """Return whether a process writes them. On a network file system, only this host's processes may count."""
        with suppress(OSError), ExitStack() as stack:
            stack.callback(os.close, fd := os.open(self.directory, os.O_RDONLY | os.O_CLOEXEC))
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                return True
        return False

    def read(self, task: TaskId) -> dict[str, FileRecord]:
        """Return the records of a task, by the names of their files."""
        with suppress(OSError):  # NFS remembers an absence until the parent is opened
            for parent in *self.directory.parents[1::-1], self.directory:
                os.close(os.open(parent, os.O_RDONLY | os.O_DIRECTORY))
            if self.exist():
                found = dict(_decoded((self.directory / str(task)).read_bytes()))
                return {name: FileRecord.from_plain(fields) for name, fields in found.items() if fields}
        return {}

    def names(self, *, only_kept: bool = False) -> set[str]:
        """Return the names of the files that any task has written, or only of those that a restore brings back."""
        return {name for name, one in self._records() if one.is_kept or not only_kept}

    def has_grown(self, name: str) -> bool:
        """Return whether a task has made an array in a file grow."""
        return any(other == name and one.resized[0] >= 0 for other, one in self._records())

    def _records(self) -> Iterator[tuple[str, FileRecord]]:
        for path in matching(self.directory, "*"):
            yield from self.read(int(path.name)).items() if path.name.isdecimal() else ()

    def remove(self) -> None:
        """Remove them."""
        shutil.rmtree(self.directory, ignore_errors=True)
        with suppress(OSError):
            self._link.unlink()
        remove_if_empty(self._link.parent)


def all_ledgers(root: str) -> list[Ledgers]:
    """Return the ledgers of the jobs in a directory."""
    return [Ledgers(root, path.name.removeprefix("files-")) for path in matching(Path(root, HOME), "files-*.*")]


def remove_abandoned(root: str, launch: str = "") -> None:
    """Remove the ledgers whose checkpoints are gone, if they are old or belong to a `launch` that has ended."""
    for one in all_ledgers(root):
        key = one.name.rpartition(".")[2]
        with suppress(OSError):
            if one.directory.is_symlink():
                is_abandoned = not one.directory.exists()
            else:
                is_old = key == launch or one.directory.stat().st_mtime < time.time() - ABANDONED_S
                is_abandoned = is_old and not key.startswith("url") and not entries(f"*-{key}")
            if is_abandoned:
                one.remove()


class TaskLedger:
    """The ledger of one task. Its methods raise OSError."""

    def __init__(self, ledgers: Ledgers, task: TaskId) -> None:
        self._ledgers, self._path = ledgers, ledgers.directory / str(task)
        self._size = self._limit = 0
        self._fd: int | None = None
        self._stays_open = False

    def add(self, name: str, records: Mapping[str, FileRecord]) -> None:
        """Store the record of one file, or that it has none."""
        if self._size >= self._limit:
            self.write(records)
            return
        if self._fd is None:
            self._fd = os.open(self._path, os.O_WRONLY | os.O_APPEND | os.O_CLOEXEC)
        self._size += os.write(self._fd, _encoded(name, records.get(name)))
        if not self._stays_open:  # NFS passes the record on when the file is closed
            self.close()

    def close(self) -> None:
        """Close the file until the next record."""
        if (fd := self._fd) is not None:
            self._fd = None
            os.close(fd)

    def write(self, records: Mapping[str, FileRecord]) -> None:
        """Replace all records."""
        self._limit = 0
        self.close()
        self._ledgers.create(is_linked=bool(invocation.script()) or not all(map(os.path.isabs, list(records))))
        data, draft = b"".join(_encoded(*one) for one in list(records.items())), self._path.with_suffix(".new")
        draft.write_bytes(data)
        draft.replace(self._path)
        self._size, self._limit = len(data), 2 * len(data) + _SLACK
        self._stays_open = self._ledgers.may_stay_open(self)


def _encoded(name: str, record: FileRecord | None) -> bytes:
    data = marshal.dumps((name, None if record is None else record.as_plain()), 4)
    return _FRAME.pack(len(data), zlib.crc32(data)) + data


def _decoded(data: bytes) -> Iterator[tuple[str, tuple[object, ...] | None]]:
    """Yield the records up to the first that a crash has left incomplete."""
    at = 0
    while at + _FRAME.size < len(data):
        length, checksum = _FRAME.unpack_from(data, at)
        at += _FRAME.size + length
        if not length or zlib.crc32(record := data[at - length : at]) != checksum:
            return
        yield marshal.loads(record)
