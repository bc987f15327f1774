"""The CSV file of a job's log, and the parts that tasks write until the job has finished.

A task appends its rows to a *segment* in the directory ``FILE.parts``, without waiting for a commit. Its snapshots say
how many bytes of which segments are valid, and after a restore it begins a new one. So a rollback changes no file, and
a process that was wrongly declared dead cannot overwrite the rows of its successor. An index for each task tells
readers the same as its snapshots.

The finished job merges the segments into the file, and removes them. If it is later continued from a checkpoint, the
file takes the place of the missing segments.
"""

from __future__ import annotations

import heapq
import os
import secrets
import shutil
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from taskgraph.ids import Epoch, TaskId
from taskgraph.protocol import typed_json

HEADER = b"epoch,task,name,value\n"
_READ_BYTES = 1 << 14


@dataclass(frozen=True, slots=True)
class Written:
    """The rows of one task that are on disk.

    Attributes
    ----------
    segments
        The number of valid bytes by file name, the oldest first.
    checksum
        The CRC-32 of all these bytes.
    is_final
        Whether the task has run its last epoch.
    """

    segments: Mapping[str, int] = field(default_factory=dict)
    checksum: int = 0
    is_final: bool = False


class CsvLog:
    """The file at a path, with its parts. All methods may raise `OSError`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.parts = path.with_name(f"{path.name}.parts")

    @classmethod
    def of_job(cls, option: str, job: str) -> CsvLog:
        """Return the file that the option ``log`` names: a ``.csv`` file, or a directory for several jobs."""
        path = Path(option).expanduser().resolve()
        return cls(path if path.suffix.lower() == ".csv" else path / f"{job}.csv")

    @property
    def is_foreign(self) -> bool:
        """Whether the file exists, and contains something other than a log."""
        with suppress(FileNotFoundError), self.path.open("rb") as file:
            return file.read(len(HEADER)) not in (b"", HEADER)
        return False

    def append(self, written: Written, segment: str, rows: bytearray) -> Written:
        """Add rows to the newest segment of a task, or to a new one. They are on disk when this returns."""
        size = written.segments.get(segment, 0)
        with (self.parts / segment).open("r+b" if size else "wb") as file:
            file.seek(size)  # a write that has failed may have left more
            file.write(rows)
            file.flush()
            os.fsync(file.fileno())
        return Written({**written.segments, segment: size + len(rows)}, zlib.crc32(rows, written.checksum))

    def write_index(self, task: TaskId, written: Written) -> None:
        """Tell readers which rows of a task are valid."""
        draft = self.parts / unique_name(task)
        draft.write_bytes(typed_json.dumps(written))
        draft.replace(self.parts / f"{task}.json")

    def rows(self, task: TaskId | None = None) -> Iterator[bytes]:
        """Return the rows of an unfinished job as far as they are written, or else those of the finished one."""
        indexes = self._indexes(int(path.stem) for path in self.parts.glob("*.json") if path.stem.isdecimal())
        rows = self._merged(indexes) if self.parts.exists() else self._finished()
        return (row for _, owner, row in rows if task in (None, owner))

    def finish(self, num_tasks: int) -> list[TaskId]:
        """Write the file. Return the tasks whose rows are incomplete; if there are none, remove the parts."""
        indexes = self._indexes(range(num_tasks))
        checksums = Counter[TaskId]()
        draft = self.parts / unique_name("merged")
        with draft.open("wb") as file:
            file.write(HEADER)
            for _, task, row in self._merged(indexes):
                checksums[task] = zlib.crc32(row, checksums[task])
                file.write(row)
            file.flush()
            os.fsync(file.fileno())
        draft.replace(self.path)
        whole = {task for task, one in indexes.items() if one.is_final and one.checksum == checksums[task]}
        if len(whole) == num_tasks:
            shutil.rmtree(self.parts, ignore_errors=True)
        return [task for task in range(num_tasks) if task not in whole]

    def _indexes(self, tasks: Iterable[TaskId]) -> dict[TaskId, Written]:
        indexes = {}
        for task in tasks:
            with suppress(FileNotFoundError, ValueError):
                indexes[task] = typed_json.loads(Written, (self.parts / f"{task}.json").read_bytes())
        return indexes

    def _merged(self, indexes: Mapping[TaskId, Written]) -> Iterator[tuple[Epoch, TaskId, bytes]]:
        """Return the rows of all tasks, by epoch and then by task."""
        missing = Counter[TaskId]()
        sources = []
        for task, written in indexes.items():
            for segment, size in written.segments.items():
                if (self.parts / segment).exists():
                    sources.append(_parsed(_lines(self.parts / segment, size)))
                else:
                    missing[task] += size
        return heapq.merge(self._merged_earlier(missing), *sources, key=lambda row: row[:2])

    def _merged_earlier(self, sizes: Counter[TaskId]) -> Iterator[tuple[Epoch, TaskId, bytes]]:
        """Yield the first so many bytes of each task from the finished file."""
        if sizes and self.path.exists():
            for epoch, task, row in self._finished():
                if sizes[task] > 0:
                    sizes[task] -= len(row)
                    yield epoch, task, row

    def _finished(self) -> Iterator[tuple[Epoch, TaskId, bytes]]:
        with self.path.open("rb") as file:
            yield from _parsed(file)


def unique_name(owner: object) -> str:
    """Return a file name that no other process uses."""
    return f"{owner}-{secrets.token_hex(6)}"


def _lines(path: Path, size: int) -> Iterator[bytes]:
    """Yield the lines in the first `size` bytes. The file is not kept open, since thousands may be read at once."""
    rest = b""
    for start in range(0, size, _READ_BYTES):
        with path.open("rb") as file:
            file.seek(start)
            *lines, rest = (rest + file.read(min(_READ_BYTES, size - start))).split(b"\n")
        yield from (line + b"\n" for line in lines)


def _parsed(lines: Iterable[bytes]) -> Iterator[tuple[Epoch, TaskId, bytes]]:
    for line in lines:
        try:
            epoch, task, _ = line.split(b",", 2)
            yield int(epoch), int(task), line
        except ValueError:  # the header, or damage that the checksum reveals
            continue
