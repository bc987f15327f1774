"""The CSV file of a job's log, and the parts that tasks write until the job has finished.

A task appends its rows to a *segment* in the directory ``FILE.parts``, without waiting for a commit. Its snapshots
record how many bytes of each segment are valid, and after a restore it begins a new segment. So a rollback changes no
file, and a process that was wrongly declared dead cannot overwrite the rows of its successor. Each task also writes an
index, which gives readers the valid lengths.

When the job finishes, it merges the segments into the file and removes them. If it is later continued from a
checkpoint, the file stands in for the missing segments. Checksums show whether this yields exactly the rows that the
tasks wrote. If it does not, for example because a spreadsheet has saved the file, the file's rows are selected by
epoch, and a copy of it is kept.
"""

from __future__ import annotations

import heapq
import math
import os
import secrets
import shutil
import zlib
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import field
from itertools import chain, count
from pathlib import Path

from taskgraph.config import Config
from taskgraph.core.protocol import typed_json
from taskgraph.core.snapshots.log_table import HEADER, LogTable, Row
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import TaskId

_READ_BYTES = 1 << 14

_taken: dict[Path, tuple[str | None, str]] = {}
"""The files that earlier jobs of this program have used, with their checkpoints and names."""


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


class MergedLog(NamedTuple):
    """What `CsvLog.finish` has found.

    Attributes
    ----------
    incomplete
        The tasks that have lost rows.
    edited
        The tasks whose earlier rows come from the previous file, and are not exactly what they wrote.
    copy
        Where the previous file is kept, if it was.
    """

    incomplete: list[TaskId]
    edited: list[TaskId]
    copy: Path | None


class CsvLog:
    """A log file and its parts. All methods may raise `OSError`, and those that read may raise `UnreadableLog`."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.parts = path.with_name(f"{path.name}.parts")

    @classmethod
    def of_job(cls, config: Config) -> CsvLog | None:
        """Return the file that the option ``log`` names: a ``.csv`` file, or one in a directory for several jobs.

        If an earlier job of this program has that file, the name of the job goes before the suffix.
        """
        if config.log is None:
            return None
        place = Path(config.log).expanduser().resolve()
        continued = (config.checkpoint, config.name) if config.checkpoint else None
        names = (f"{config.name}{f'.job{number}' if number > 1 else ''}" for number in count(1))
        paths: Iterable[Path] = (place / f"{name}.csv" for name in names)
        if place.suffix.lower() == ".csv":
            paths = chain([place], (place.with_suffix(f".{name}{place.suffix}") for name in names))
        return cls(next(path for path in paths if _taken.get(path) in (None, continued)))

    @property
    def has_content(self) -> bool:
        """Whether the file exists, and is not empty."""
        return self.path.exists() and self.path.stat().st_size > 0

    def append(self, written: Written, segment: str, rows: bytearray) -> Written:
        """Add rows to the newest segment of a task, or to a new one. They are on disk when this returns."""
        size = written.segments.get(segment, 0)
        with (self.parts / segment).open("r+b" if size else "wb") as file:
            file.seek(size)  # a failed write may have left extra bytes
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
        """Return the rows that an unfinished job has written so far, or all rows of a finished one."""
        indexes = self._indexes(int(path.stem) for path in self.parts.glob("*.json") if path.stem.isdecimal())
        rows = self._merged(indexes, self._earlier_by_epoch(indexes)) if self.parts.exists() else self._table()
        return (row for _, owner, row in rows if task in (None, owner))

    def finish(self, num_tasks: int) -> MergedLog:
        """Write the file, and remove the parts unless rows are missing. An exception leaves both unchanged."""
        indexes = self._indexes(range(num_tasks))
        draft, missing = self.parts / unique_name("merged"), self._missing_bytes(indexes)
        try:
            checksums = _write(draft, self._merged(indexes, self._earlier_by_size(missing.copy())))
            final = {task for task, written in indexes.items() if written.is_final}
            inexact = set(range(num_tasks)) - {task for task in final if indexes[task].checksum == checksums[task]}
            edited = inexact & final & missing.keys() if self.has_content else set()
            if edited:
                _write(draft, self._merged(indexes, self._earlier_by_epoch(indexes)))
            copy = self._keep_copy() if inexact and self.has_content and not _begins_with(draft, self.path) else None
            draft.replace(self.path)
        finally:
            draft.unlink(missing_ok=True)
        if inexact == edited:
            shutil.rmtree(self.parts, ignore_errors=True)
        return MergedLog(sorted(inexact - edited), sorted(edited), copy)

    def _keep_copy(self) -> Path:
        paths = (self.path.with_name(f"{self.path.name}.old{number}") for number in count(1))
        return shutil.copyfile(self.path, next(path for path in paths if not path.exists()))

    def _indexes(self, tasks: Iterable[TaskId]) -> dict[TaskId, Written]:
        indexes = {}
        for task in tasks:
            with suppress(FileNotFoundError, ValueError):
                indexes[task] = typed_json.loads(Written, (self.parts / f"{task}.json").read_bytes())
        return indexes

    def _merged(self, indexes: Mapping[TaskId, Written], earlier: Iterable[Row] = ()) -> Iterator[Row]:
        """Return the rows of all segments that exist, and some earlier ones, by epoch and then by task."""
        segments = [(self.parts / name, size) for one in indexes.values() for name, size in one.segments.items()]
        sources = [_parsed(_lines(path, size)) for path, size in segments if path.exists()]
        return iter(heapq.merge(earlier, *sources, key=lambda row: row[:2]))

    def _missing_bytes(self, indexes: Mapping[TaskId, Written]) -> Counter[TaskId]:
        missing = Counter[TaskId]()
        for task, written in indexes.items():
            for segment, size in written.segments.items():
                if not (self.parts / segment).exists():
                    missing[task] += size
        return missing

    def _earlier_by_size(self, sizes: Counter[TaskId]) -> Iterator[Row]:
        """Yield the first `sizes[task]` bytes of each task's rows from the finished file. This consumes `sizes`."""
        if sizes and self.has_content:
            with self.path.open("rb") as file:
                for epoch, task, row in _parsed(file):
                    if sizes[task] > 0:
                        sizes[task] -= len(row)
                        yield epoch, task, row

    def _earlier_by_epoch(self, indexes: Mapping[TaskId, Written]) -> Iterator[Row]:
        """For each task with missing segments, yield the finished file's rows that precede its remaining segments."""
        stops = {
            task: next((epoch for epoch, _, _ in self._merged({task: indexes[task]})), math.inf)
            for task in self._missing_bytes(indexes)
        }
        if stops:
            yield from ((epoch, task, row) for epoch, task, row in self._table() if epoch < stops.get(task, 0))

    def _table(self) -> Iterable[Row]:
        return LogTable(self.path) if self.has_content else ()


def reserve_log(config: Config) -> None:
    """Keep later jobs of this program with the same ``log`` from replacing the file of this job."""
    if (log := CsvLog.of_job(config)) is not None:
        _taken[log.path] = config.checkpoint, config.name


def unique_name(owner: object) -> str:
    """Return a file name that no other process uses."""
    return f"{owner}-{secrets.token_hex(6)}"


def _write(path: Path, rows: Iterable[Row]) -> Counter[TaskId]:
    """Write a log file, and return the checksum of each task's rows."""
    checksums = Counter[TaskId]()
    with path.open("wb") as file:
        file.write(HEADER)
        for _, task, row in rows:
            checksums[task] = zlib.crc32(row, checksums[task])
            file.write(row)
        file.flush()
        os.fsync(file.fileno())
    return checksums


def _begins_with(path: Path, beginning: Path) -> bool:
    with path.open("rb") as file, beginning.open("rb") as lines:
        return all(file.read(len(line)) == line for line in lines)


def _lines(path: Path, size: int) -> Iterator[bytes]:
    """Yield the lines in the first `size` bytes. The file is not kept open, since thousands may be read at once."""
    rest = b""
    for start in range(0, size, _READ_BYTES):
        with path.open("rb") as file:
            file.seek(start)
            *lines, rest = (rest + file.read(min(_READ_BYTES, size - start))).split(b"\n")
        yield from (line + b"\n" for line in lines)


def _parsed(lines: Iterable[bytes]) -> Iterator[Row]:
    for line in lines:
        try:
            epoch, task, _ = line.split(b",", 2)
            yield int(epoch), int(task), line
        except ValueError:  # the header, or damage that the checksum reveals
            continue
