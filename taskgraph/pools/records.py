"""The recorded results of a pool, which are all that it saves.

They are appended to one array, so a snapshot copies only what is new. Each entry is a key, flags, the number of the run
of ``main`` that has last used it, a length and a pickle. The parts of a snapshot are a header in JSON, the result of
``main``, a table for `load_checkpoint`, and that array.

A record supplies the result of a call that has the same digest, and the same index among the calls with that digest. A
`BOUND` record instead requires the same position among all submitted calls, from which the call's seed is derived.
"""

from __future__ import annotations

import json
import logging
import struct
from collections.abc import Callable, Iterator, Sequence

import numpy as np

from taskgraph.core.tasks.framework import ObjectParts, SavedObjects, Stored
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import CheckpointTooNew
from taskgraph.pools.messages import (
    KEY_BYTES,
    KEY_DIGEST,
    KEY_POSITION,
    KEY_REPETITION,
    KEY_TRAITS,
    UNCOUNTED,
    CallEffects,
    CallKey,
    SourceDigests,
    Traits,
)

log = logging.getLogger(__name__)

BOUND = 1
"""The call may have depended on its seed."""
SEEDED = 2
"""It has drawn numbers that follow from that seed."""
FAILED = 4
"""The record is a failure that ``main`` has handled."""
OUTDATED = 8
"""The sources have changed since. The record answers no call, but the user may still ask to keep it."""
_REMOVED = 16
_WITH_FILES = 32
"""The pickle is preceded by a line of JSON with the files that the call has read."""
_WITH_DRAWS = 64
"""That line instead has a list: those files, the call's seed, and the generators that it has advanced."""

_FORMAT = 5
_ENTRY = struct.Struct(f"<{KEY_BYTES}sBIQ")
_ENTRY_OF_FORMAT_1 = struct.Struct("<32sQ")
_BLOCK = 64 << 10


class CallRecord(NamedTuple):
    """The head of an entry, and its offset. That is valid until the next record is added."""

    key: CallKey
    flags: int
    run: int
    length: int
    offset: int


def _identity(key: CallKey, flags: int) -> bytes:
    return key[: KEY_DIGEST.stop] if flags & BOUND else key[KEY_DIGEST.start : KEY_REPETITION.stop]


class RecordedResults(SavedObjects):
    """The records of a job.

    Parameters
    ----------
    budget
        The most bytes to keep.
    digest_of_result
        Returns a digest of the pickled result of ``main``.

    Attributes
    ----------
    width
        The number of workers that libraries are told. It shapes some calls, so the value of the first launch is kept.
    sources
        The code with which the results were computed.
    traits
        Descriptions of what the recorded calls depend on, such as their functions (`taskgraph.pools.traits`), by id.
    files
        See `ExecutorSetup`.
    settings
        Digests of the libraries' settings with which they were computed.
    python
        The version of Python to which the keys are tied, since an earlier release has begun them. It is empty if that
        is not known. None: they hold under any version.
    by_layout
        Whether the keys depend on how values lie in memory, since an earlier release has begun them.
    entropy
        The seed of a job whose program has chosen none. None: an earlier release has begun the job, whose calls follow
        ``seed=`` alone.
    run
        The number of the current run of ``main``.
    passed
        The last position at which a call was started since the job began or resumed.
    result
        The pickled result of ``main``, or empty.
    is_saved
        Whether the last snapshot has all changes.
    """

    can_roll_back = True

    def __init__(self, budget: int, width: int, digest_of_result: Callable[[bytes], int]) -> None:
        self._budget, self.width, self._digest_of_result = budget, width, digest_of_result
        self.sources: SourceDigests = {}
        self.traits: dict[bytes, Traits] = {}
        self.files: dict[str, str] = {}
        self.settings: dict[str, str] = {}
        self.entropy: int | None = None
        self.python: str | None = None
        self.by_layout = False
        self.result = self.passed = b""
        self.run = self._resumed_after = 0
        self.is_saved = True
        self._is_in_use = self._has_warned = False
        self._expendable: list[tuple[bytes, bytes]] | None = None
        self._clear()

    def _clear(self) -> None:
        self._array = np.zeros(_BLOCK, np.uint8)
        self._offsets: dict[bytes, int] = {}
        self._used = self._obsolete = 0

    def begin(self) -> None:
        """Prepare for a run of ``main`` in this process."""
        self._is_in_use, self._expendable = True, None
        self.run += 1
        self.python, self.by_layout = (self.python, self.by_layout) if self._offsets else (None, False)
        in_use = {record.key[KEY_TRAITS] for record in self}
        self.traits = {key: traits for key, traits in self.traits.items() if key in in_use}

    def resume(self) -> None:
        """Drop the older records that the last run of ``main`` has skipped. That run may have replaced their files."""
        if self._is_in_use:
            return
        for record in self:
            is_unused = record.run <= self._resumed_after and not record.flags & OUTDATED
            if is_unused and record.key[KEY_POSITION] <= self.passed:
                self.remove(record)
        self._resumed_after, self.passed = self.run, b""

    def __iter__(self) -> Iterator[CallRecord]:
        return map(self._record, list(self._offsets.values()))

    def find(self, key: CallKey) -> CallRecord | None:
        """Return the record that answers a call, or None."""
        for flags in BOUND, 0:
            offset = self._offsets.get(_identity(key, flags))
            if offset is not None and not (record := self._record(offset)).flags & OUTDATED:
                return record
        return None

    def read(self, record: CallRecord) -> bytes:
        """Return the pickle of a record."""
        content = self._content(record)
        return content.partition(b"\n")[2] if record.flags & (_WITH_FILES | _WITH_DRAWS) else content

    def effects_of(self, record: CallRecord) -> CallEffects | None:
        """Return those effects of a call that decide whether its record may be used."""
        if not record.flags & (_WITH_FILES | _WITH_DRAWS):
            return None
        line = json.loads(self._content(record).partition(b"\n")[0])
        inputs, seed, advanced = line if record.flags & _WITH_DRAWS else (line, None, ())
        return CallEffects(inputs=inputs, seed=seed, advanced=advanced)

    def _content(self, record: CallRecord) -> bytes:
        start = record.offset + _ENTRY.size
        return self._array[start : start + record.length].tobytes()

    def update(self, record: CallRecord) -> None:
        """Store the changed head of a record. The fields by which it is found must be the same."""
        _ENTRY.pack_into(self._array.data, record.offset, *record[:-1])
        self.is_saved = False

    def remove(self, record: CallRecord) -> None:
        """Remove a record."""
        del self._offsets[_identity(record.key, record.flags)]
        self.update(record._replace(flags=_REMOVED))
        self._obsolete += _ENTRY.size + record.length

    def add(self, key: CallKey, value: bytes, flags: int = 0, effects: CallEffects | None = None) -> bool:
        """Record an outcome in place of any other of its call. Return False if it exceeds the budget."""
        if effects is not None and (effects.inputs or effects.advanced or effects.seed is not None):
            line = json.dumps([effects.inputs, effects.seed, effects.advanced], separators=(",", ":"))
            value, flags = b"%s\n%s" % (line.encode(), value), flags | _WITH_DRAWS
        for kind in BOUND, 0:
            if (offset := self._offsets.get(_identity(key, kind))) is not None:
                self.remove(self._record(offset))
        size = _ENTRY.size + len(value)
        if self._used + size > self._budget:
            self._make_room(key[KEY_POSITION])
        if self._used + size > self._budget:
            if not self._has_warned:
                log.warning(
                    "the recorded results have reached records_mb=%d, so further calls would be computed again if main "
                    "restarts. Raise records_mb, or return smaller results",
                    self._budget >> 20,
                )
            self._has_warned = True
            return False
        self._append(key, flags | BOUND if key[KEY_REPETITION] == UNCOUNTED else flags, self.run, value)
        self.is_saved = False
        return True

    def _record(self, offset: int) -> CallRecord:
        return CallRecord._make((*_ENTRY.unpack_from(self._array.data, offset), offset))

    def _append(self, key: CallKey, flags: int, run: int, value: bytes | memoryview) -> None:
        start = self._used + _ENTRY.size
        stop = start + len(value)
        if stop > len(self._array):
            # Growing in steps keeps the layout of most snapshots the same, so that only changed blocks are stored.
            size = stop + stop // 4 + _BLOCK
            old, self._array = self._array, np.zeros(min(size, self._budget) if stop <= self._budget else size, "u1")
            self._array[: self._used] = old[: self._used]
        data = self._array.data
        _ENTRY.pack_into(data, self._used, key, flags, run, len(value))
        data[start:stop] = value
        self._offsets[_identity(key, flags)], self._used = self._used, stop

    def _make_room(self, position: bytes) -> None:
        """Remove the outdated records, and those up to a position that this run has not used."""
        if self._expendable is None:
            self._expendable = [
                (b"" if record.flags & OUTDATED else record.key[KEY_POSITION], _identity(record.key, record.flags))
                for record in self
                if record.run < self.run
            ]
            self._expendable.sort(reverse=True)
        while self._expendable and self._expendable[-1][0] <= position:
            offset = self._offsets.get(self._expendable.pop()[1])
            if offset is not None and (record := self._record(offset)).run < self.run:
                self.remove(record)
        if self._obsolete > self._used // 8:
            values, records = self._array.data[_ENTRY.size :], list(self)
            self._clear()
            for key, flags, run, length, offset in records:
                self._append(key, flags, run, values[offset : offset + length])

    def save(self) -> ObjectParts:
        """Return the parts of a snapshot."""
        self.is_saved = True
        header = {
            "format": _FORMAT,
            "used": self._used,
            "width": self.width,
            "sources": self.sources,
            "traits": {key.hex(): list(traits) for key, traits in self.traits.items()},
            "files": self.files,
            "settings": self.settings,
            "entropy": self.entropy,
            "python": self.python,
            "by_layout": self.by_layout,
            "run": self.run,
            "resumed_after": self._resumed_after,
            "passed": self.passed.hex(),
        }
        return ObjectParts([json.dumps(header).encode(), self.result, b"{}", self._array], [2], ())

    def load(self, parts: Sequence[Stored]) -> None:
        """Restore a snapshot, unless this process has newer records: a rollback does not make a result wrong."""
        if self._is_in_use:
            return
        header = json.loads(bytes(parts[0]))
        if header["format"] > _FORMAT:
            raise CheckpointTooNew(f"the pool's records have format {header['format']}: upgrade taskgraph")
        self._clear()
        self.width, self.sources, self.result = header["width"], header["sources"], bytes(parts[1])
        self.settings, self.entropy = header.get("settings", {}), header.get("entropy")
        self.python, self.by_layout = header.get("python", ""), header.get("by_layout", True)
        stored = np.frombuffer(parts[3], np.uint8)
        if header["format"] == 1:
            self._convert(stored.data[: header["used"]])
            return
        self.traits = {bytes.fromhex(key): frozenset(map(tuple, one)) for key, one in header["traits"].items()}
        self.files, self.passed = header["files"], bytes.fromhex(header["passed"])
        self.run, self._resumed_after = header["run"], header["resumed_after"]
        self._array = stored.copy()
        while self._used < header["used"]:
            record = self._record(self._used)
            if record.flags & _REMOVED:
                self._obsolete += _ENTRY.size + record.length
            else:
                self._offsets[_identity(record.key, record.flags)] = record.offset
            self._used += _ENTRY.size + record.length

    def _convert(self, stored: memoryview) -> None:
        """Read format 1. Its last entry at each position counts, and it does not say whether a call has drawn."""
        entries = {}
        while stored:
            key, length = _ENTRY_OF_FORMAT_1.unpack_from(stored)
            stored = stored[_ENTRY_OF_FORMAT_1.size :]
            entries[key[KEY_POSITION]] = key, stored[:length]
            stored = stored[length:]
        for key, value in entries.values():
            self._append(key, BOUND, 0, value)

    def sizes(self) -> dict[str, int]:
        """Return the size of a snapshot."""
        return {"records": len(self._array) + len(self.result)}

    def digests(self) -> dict[str, int]:
        """Return what ``taskgraph chaos`` compares. The records do not count, since they arrive in any order."""
        return {"the result of main": self._digest_of_result(self.result) if self.result else 0}
