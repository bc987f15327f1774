"""Keep the records of the files that one task writes."""

from __future__ import annotations

import logging
import marshal
import os
import zlib
from contextlib import suppress
from typing import Any

from taskgraph.core.system.origin import own_work
from taskgraph.ids import TaskId
from taskgraph.state.outputs.emptied import size_of
from taskgraph.state.outputs.ledger import Ledgers, TaskLedger
from taskgraph.state.outputs.locks import opened
from taskgraph.state.outputs.marks import COMMITTED, EPOCHS, MISSING, FileMark, FileRecord, Turns, with_turn
from taskgraph.state.outputs.scope import OutputScope
from taskgraph.state.outputs.stash import CHUNK

log = logging.getLogger(__name__)

MOST_CONTENT = 1 << 20
"""A file that a task loads, changes and saves is part of its state if it has at most this many bytes."""
_HEAD = 1 << 12
"""So many bytes before a task's first append are verified too. They are usually a header."""

Turn = tuple[int, int]
"""A track, and a turn of it."""


def checksum_of(path: str, start: int, stop: int, checksum: int = 0) -> int:
    """Continue a CRC-32 with a range of a file. Raises OSError."""
    with own_work(), opened(path) as file:
        file.seek(start)
        for at in range(start, stop, CHUNK):
            checksum = zlib.crc32(file.read(min(CHUNK, stop - at)), checksum)
    return checksum


class TaskOutputs:
    """The files of one task, by `OutputScope.name_of`. Each method that precedes a change stores its record first.

    Attributes
    ----------
    interval
        The current turn of its epochs.
    next_committed
        The first epoch for which ``committed`` has not been called.
    saved, saved_at, saved_root
        The marks in the snapshot that it was restored from, its turns there, and the directory of that job.
    """

    def __init__(self, task: TaskId, ledgers: Ledgers, scope: OutputScope, saved: bytes) -> None:
        self.id, self._scope, self._ledger = task, scope, TaskLedger(ledgers, task)
        self.records: dict[str, FileRecord] = {}
        fields: tuple[Turns, dict[str, Any], str] = marshal.loads(saved) if saved else ((0, 0, 0), {}, scope.root)
        self.saved_at, marks, self.saved_root = fields
        self.saved = {name: FileMark(*mark) for name, mark in marks.items()}
        self.interval, self.next_committed = self.saved_at[EPOCHS], self.saved_at[COMMITTED]
        self._kept: dict[str, FileRecord] = {}
        self._stale: set[str] = set()
        self._has_written = False

    def adopt(self, records: dict[str, FileRecord]) -> None:
        """Go on with the records that a restore has left."""
        self.records, self._kept = records, {name: one for name, one in records.items() if one.is_kept}
        with suppress(OSError):
            self._ledger.write(records)

    def save(self, next_call: int) -> bytes:
        """End the turn of the epochs, and return the part of a snapshot."""
        self.interval, self._has_written = self.interval + self._has_written, False
        marks = {name: tuple(record.now) for name, record in self._kept.items()}
        return marshal.dumps(((self.interval, next_call, self.next_committed), marks, self._scope.root), 4)

    def _enter(self, name: str, turn: Turn, size: int) -> FileRecord:
        if (record := self.records.get(name)) is None:
            record = self.records[name] = FileRecord(FileMark(size))
            if size == MISSING:
                record.pin("first")
        self._has_written |= turn[0] == EPOCHS
        return record

    def _keep(self, name: str, record: FileRecord, size: int, content: bytes | None = None) -> None:
        """Begin to bring a file back at a restore."""
        start, stop = max(size - _HEAD, 0), max(size, 0)
        checksum = checksum_of(self._scope.path_of(name), start, stop) if stop and content is None else 0
        # If the task has created the file, all of it is the task's.
        written = stop if "first" in record.earlier else 0
        record.now = FileMark(size, written, record.now.last, start, stop * (content is None), checksum, content)
        record.is_kept, self._kept[name] = True, record
        record.pin("kept")

    def store(self, name: str) -> None:
        """Write a record to the ledger. Without that, a restore cuts nothing, and says so."""
        try:
            self._ledger.add(name, self.records)
        except OSError as error:
            log.debug("the ledger of task %d cannot be written: %s", self.id, error)

    def opens(self, name: str, turn: Turn, size: int, *, appends: bool) -> None:
        """Note that a file of `size` bytes is about to be appended to, or else changed in place."""
        is_new, record = name not in self.records, self._enter(name, turn, size)
        if appends and not record.is_kept:
            self._keep(name, record, size)
        if appends or is_new or record.now.content is not None:
            record.enter(*turn)
            record.is_open = appends
            self._stale |= set() if record.now.content is None else {name}
            self.store(name)

    def appended(self, name: str, turn: Turn, end: int, data: bytes | memoryview | int) -> FileMark:
        """Count some bytes, or some number of bytes, that end at `end`. Return the mark without them."""
        count = data if isinstance(data, int) else len(data)
        record = self._enter(name, turn, end - count)
        if not record.is_kept:
            self._keep(name, record, end - count)
        record.enter(*turn)
        now = record.now
        if now.content is None:
            start, checksum = (now.start, now.checksum) if now.stop == end - count else (end - count, 0)
            if isinstance(data, int):
                checksum = checksum_of(self._scope.path_of(name), end - count, end, checksum)
            else:
                checksum = zlib.crc32(data, checksum)
            record.now = FileMark(end, now.written + count, now.last, start, end, checksum)
        else:
            self._stale.add(name)
        return now

    def overwrote(self, name: str) -> None:
        """Note that the task has changed a file in place, so that its checksum no longer holds."""
        if (record := self.records.get(name)) is not None and record.now.content is None:
            record.now = record.now._replace(start=0, stop=0, checksum=0)

    def set_open(self, name: str, *, is_open: bool, is_positioned: bool = False) -> None:
        """Note whether a file may grow without notice."""
        if (record := self.records.get(name)) is not None and record.is_kept:
            record.is_open, record.is_positioned = is_open, is_positioned
            self.store(name)

    def replaces(self, name: str, turn: Turn, size: int, *, was_read: bool) -> None:
        """Note that a file is about to be written whole. If it `was_read` before, its content is state."""
        record, path = self._enter(name, turn, size), self._scope.path_of(name)
        is_state = (was_read or record.now.content is not None) and 0 <= size <= MOST_CONTENT
        if is_state and record.now.content is None:
            with opened(path) as file:
                self._keep(name, record, size, file.read())
        elif not is_state and self._kept.pop(name, None) is not None:
            record.now, record.is_kept, record.is_open = FileMark(0, last=record.now.last), False, False
            record.earlier = {key: one for key, one in record.earlier.items() if key == "first"}
        before = record.now.last, record.replaced
        record.enter(*turn)
        if is_state:
            self._stale.add(name)
        elif size != MISSING:
            record.replaced = with_turn(record.replaced, *turn)
        if before != (record.now.last, record.replaced):
            self.store(name)

    def removes(self, name: str, turn: Turn, size: int) -> None:
        """Note that a file is about to be removed or renamed."""
        if name in self._kept:
            self.replaces(name, turn, MOST_CONTENT + 1 + size, was_read=False)
        elif self.records.pop(name, None) is not None:
            self.store(name)

    def doubles(self, name: str, turn: Turn, why: str) -> None:
        """Note a change that a repeat of its turn would make twice."""
        record = self._enter(name, turn, max(size_of(self._scope.path_of(name)), 0))
        if record.doubled[turn[0]] != turn[1]:
            record.doubled, record.why = with_turn(record.doubled, *turn), why
            self.store(name)

    def resizes(self, name: str, turn: Turn, epoch: int) -> None:
        """Note that an array in a file is about to grow."""
        record = self._enter(name, turn, 0)
        if (resized := (epoch, with_turn(record.resized[1], *turn))) != record.resized:
            record.resized = resized
            self.store(name)

    def read_contents(self) -> None:
        """Take in the small files that the turn has saved, now that it ends."""
        while self._stale:
            name = self._stale.pop()
            if (record := self._kept.get(name)) is not None:
                with suppress(OSError), opened(self._scope.path_of(name)) as file:
                    content = file.read()
                    record.now = record.now._replace(end=len(content), content=content)
                    self.store(name)

    def paths_to_keep(self) -> list[str]:
        """Return the files that a restore brings back. Any thread may call this."""
        return [os.path.join(self._scope.root, name) for name in list(self._kept)]
