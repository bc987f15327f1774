"""The numbers that tasks record with `Context.log`.

Each value goes into a curve at once, for display. With the option ``log`` it also becomes a row of a file
(`taskgraph.tasks.log_file`), and is part of its task's snapshots until it is on disk.
"""

from __future__ import annotations

import logging
import pickle
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import replace
from functools import lru_cache
from operator import itemgetter
from time import monotonic
from typing import Any

from taskgraph.config import Config
from taskgraph.errors import TaskgraphError, UsageError
from taskgraph.ids import Epoch, TaskId, tasks_as_text
from taskgraph.protocol.pacing import WORK_PER_COST
from taskgraph.record import bounds
from taskgraph.record.curves import Series
from taskgraph.record.model import Curve
from taskgraph.tasks.log_file import CsvLog, Written, unique_name
from taskgraph.tasks.on_commit import CommitCalls

log = logging.getLogger(__name__)

WRITE_S, LONGEST_WRITE_S = 1.0, 60.0
"""The bounds of the time between two writes, which depends on their cost."""
RANK_ROWS, TASK_ROWS = 16_384, 1024
"""A rank writes earlier once it has so many new rows, plus so many for each of its tasks."""
MOST_UNWRITTEN_BYTES = 64 << 20
"""While the file system fails, a rank keeps so much before it ends the job."""

_MARK = b"log 1\n"


class RankLog:
    """The log of one rank, through all generations.

    Attributes
    ----------
    file
        None: the job keeps only curves.
    series
        Those that have received a value in this generation, by name.
    room
        The number of rows that may be added before a write is due.
    sorts_names
        Whether the rows of an epoch are sorted by name, because processors run in no fixed order.
    """

    def __init__(self, config: Config) -> None:
        self.file = None if config.log is None else CsvLog.of_job(config.log, config.name)
        self.series: dict[str, Series] = {}
        self.room = RANK_ROWS
        self.sorts_names = config.needs.composes_graphs
        self._num_tasks = config.num_tasks
        self._all_series: dict[str, Series] = {}
        self._tasks: list[TaskLog] = []
        self._write_at = monotonic() + WRITE_S
        self._is_open = self._has_warned = False

    def adopt(self, tasks: Iterable[TaskLog]) -> None:
        """Continue with tasks that were just built or restored. Raise `UsageError` if the file cannot be used."""
        self._tasks, self.series = list(tasks), {}
        for task in self._tasks:
            task.rank = self
        if self.file is None:
            if any(self._tasks):
                log.warning("the job continues without the option log, so its log file will stay incomplete")
                for task in self._tasks:
                    task.load(b"")
        elif not self._is_open:
            _prepare(self.file)
            self._is_open = True

    def begin_series(self, name: str, epoch: Epoch) -> Series | None:
        """Return the series for the first value of a name in this generation; None if there are too many names."""
        _as_field(name)
        if name not in self._all_series and len(self._all_series) >= bounds.CURVES:
            return None
        series = self.series[name] = self._all_series.setdefault(name, Series())
        series.rewind(epoch)
        return series

    def curves(self, *, only_newest: bool = False) -> tuple[Curve, ...]:
        """Return the curves of this rank. Any thread may call this."""
        found = ((name, one.points(only_newest=only_newest)) for name, one in self._all_series.copy().items())
        return tuple(Curve(name, points) for name, points in found if points)

    def is_due(self) -> bool:
        """Return True if it is time to `write`."""
        return self.room < 0 or monotonic() >= self._write_at

    def write(self) -> None:
        """Write the new rows of all tasks. If that fails, keep them for the next time."""
        unwritten_bytes = sum(task.encode() for task in self._tasks)
        began = monotonic()
        try:
            for task in self._tasks:
                task.write()
        except OSError as error:
            if unwritten_bytes > MOST_UNWRITTEN_BYTES:
                raise _unwritable(error) from error
            if not self._has_warned:
                log.warning("%s; its rows are kept, and written later", _unwritable(error))
            self._has_warned = True
        now = monotonic()
        self._write_at = now + min(max(WRITE_S, WORK_PER_COST * (now - began)), LONGEST_WRITE_S)
        self.room = RANK_ROWS + TASK_ROWS * len(self._tasks)

    def abandon(self) -> None:
        """Write the rows that are left if the job has ended early, as far as that is possible."""
        with suppress(OSError):
            for task in self._tasks:
                task.write()

    def close(self) -> None:
        """Write all rows after the last epoch. Raise `TaskgraphError` if that fails."""
        try:
            for task in self._tasks:
                task.write(is_final=True)
        except OSError as error:
            raise _unwritable(error) from error

    def finish(self) -> None:
        """Merge the rows of all tasks into the file. One rank calls this, after all have called `close`."""
        if self.file is None:
            return
        try:
            if incomplete := self.file.finish(self._num_tasks):
                log.warning(
                    "the log %s is incomplete for %s: all hosts must share %s, and no other job may use or remove it",
                    self.file.path,
                    tasks_as_text(incomplete),
                    self.file.parts,
                )
        except OSError as error:  # the job has its results, which an exception would cost
            log.warning("%s; 'taskgraph log %s' prints its rows", _unwritable(error), self.file.path)


class TaskLog:
    """The rows of one task. It is true if it has anything for a snapshot.

    Parameters
    ----------
    calls
        Those of the same task, which know whether an epoch is running.
    """

    rank: RankLog

    def __init__(self, task: TaskId, calls: CommitCalls) -> None:
        self._task, self._calls = task, calls
        self._rows: list[tuple[Epoch, str, float]] = []
        self._unwritten = b""
        self._written = Written()
        self._segment: str | None = None

    def __bool__(self) -> bool:
        return bool(self._rows or self._unwritten or self._written.segments)

    def add(self, epoch: Epoch, numbers: Mapping[str, Any]) -> None:
        """Record numbers. See `Context.log`."""
        if not self._calls.is_open:
            raise UsageError("log was called between two epochs or after the last: call it in set_epoch or a processor")
        rank = self.rank
        for name, given in numbers.items():
            value = float(given) if isinstance(given, float) else _as_number(name, given)
            series = rank.series.get(name) or rank.begin_series(name, epoch)
            if series is not None:
                series.add(epoch, value)
            if rank.file is not None:
                self._rows.append((epoch, name, value))
                rank.room -= 1

    def encode(self) -> int:
        """Turn the new rows into text. Return the size of all text that is not written yet."""
        if rows := self._rows:
            if self.rank.sorts_names:
                rows.sort(key=itemgetter(0, 1))
            middles = {name: f",{self._task},{_as_field(name)}," for name in set(map(itemgetter(1), rows))}
            self._unwritten += "".join([f"{epoch}{middles[name]}{value!r}\n" for epoch, name, value in rows]).encode()
            rows.clear()
        return len(self._unwritten)

    def write(self, *, is_final: bool = False) -> None:
        """Write the new rows, if the job has a file. Raises OSError."""
        file = self.rank.file
        if file is None or not (self.encode() or is_final):
            return
        if self._unwritten:
            self._segment = self._segment or unique_name(self._task)
            self._written, self._unwritten = file.append(self._written, self._segment, self._unwritten), b""
        file.write_index(self._task, replace(self._written, is_final=is_final))

    def save(self) -> bytes:
        """Return the beginning of a part of a snapshot, which `split_log` finds again. Empty if there are no rows."""
        if not self:
            return b""
        self.rank.room -= self.encode() >> 10  # or frequent snapshots would copy the same rows over and over
        data = pickle.dumps((self._written.segments, self._written.checksum, self._unwritten), protocol=5)
        return b"%b%d\n%b" % (_MARK, len(data), data)

    def load(self, part: bytes) -> bytes:
        """Go back to the rows of a snapshot. Return the rest of the part."""
        saved, rest = split_log(part)
        segments, checksum, self._unwritten = pickle.loads(saved.split(b"\n", 2)[2]) if saved else ({}, 0, b"")
        self._rows, self._written, self._segment = [], Written(segments, checksum), None
        return rest


def split_log(part: bytes) -> tuple[bytes, bytes]:
    """Divide a part of a snapshot into what `TaskLog.save` has returned, and the rest."""
    if not part.startswith(_MARK):
        return b"", part
    start = part.index(b"\n", len(_MARK)) + 1
    end = start + int(part[len(_MARK) : start])
    return part[:end], part[end:]


def _prepare(file: CsvLog) -> None:
    try:
        if file.is_foreign:
            raise UsageError(f"log='{file.path}' would replace a file that is not a log: choose another name")
        file.parts.mkdir(parents=True, exist_ok=True)
    except OSError as error:
        raise UsageError(f"log='{file.path}' cannot be written ({error.strerror}): choose another place") from None


def _unwritable(error: OSError) -> TaskgraphError:
    return TaskgraphError(f"the log cannot be written: {error}")


def _as_number(name: str, given: Any) -> float:
    """Return a scalar of any library as an `int` or a `float`."""
    try:
        value = given.item() if hasattr(given, "item") else given
        number: float = value.__float__()  # `float` would also parse a string
    except (AttributeError, TypeError, ValueError, OverflowError, RuntimeError) as error:
        shape = tuple(getattr(given, "shape", ()))
        what = f"an array of shape {shape}" if shape else f"{given!r:.60}"
        raise UsageError(f"log({name}=...) was given {what}: pass one real number, such as a mean") from error
    return int(value) if isinstance(value, int) else number


@lru_cache(maxsize=4096)
def _as_field(name: str) -> str:
    """Return a name as a field of a CSV file, on one line."""
    if not (0 < len(name) <= bounds.TEXT and name.isprintable()):
        raise UsageError(f"log was given the name {name!r:.60}: use 1 to {bounds.TEXT} printable characters")
    return '"{}"'.format(name.replace('"', '""')) if "," in name or '"' in name else name
