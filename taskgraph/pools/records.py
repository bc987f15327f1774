"""The recorded results of a pool, which are all that it saves.

They are appended to one array, so a snapshot copies only what is new. Each entry is a key, a length and a pickle. The
parts of a snapshot are a header in JSON, the result of ``main``, a table for `load_checkpoint`, and that array.
"""

from __future__ import annotations

import json
import logging
import struct
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from taskgraph.errors import CheckpointTooNew
from taskgraph.pools.messages import KEY_BYTES, POSITION, CallKey, SourceDigests
from taskgraph.pools.sources import edited
from taskgraph.tasks.framework import ObjectParts, SavedObjects, Stored

log = logging.getLogger(__name__)

_FORMAT = 1
_ENTRY = struct.Struct(f"<{KEY_BYTES}sQ")
_BLOCK = 64 << 10


class _Entry(NamedTuple):
    key: CallKey
    start: int
    stop: int


class RecordedResults(SavedObjects):
    """At most one result for each position in ``main``.

    Parameters
    ----------
    budget
        The most bytes to keep.
    digest_of_result
        Returns a digest of the pickled result of ``main``.

    Attributes
    ----------
    width
        joblib's number of jobs. It shapes some calls, so the value of the first launch is kept.
    sources
        The modules with which the results were computed.
    result
        The pickled result of ``main``, or empty.
    inherited, reused
        How many results an earlier run of ``main`` has left, and how many of them have answered a call.
    is_saved
        Whether the last snapshot has all results.
    """

    can_roll_back = True

    def __init__(self, budget: int, width: int, digest_of_result: Callable[[bytes], int]) -> None:
        self._budget, self.width, self._digest_of_result = budget, width, digest_of_result
        self.sources: SourceDigests = {}
        self.result = b""
        self.inherited = self.reused = 0
        self.is_saved = True
        self._is_in_use = self._has_warned = False
        self._clear()

    def _clear(self) -> None:
        self._array = np.zeros(_BLOCK, np.uint8)
        self._offsets: dict[bytes, int] = {}
        self._used = self._obsolete = 0

    def begin(self) -> None:
        """Prepare for a run of ``main`` in this process."""
        self._is_in_use = True
        self.inherited, self.reused = len(self._offsets), 0
        if names := edited(self.sources):
            log.warning(
                "the recorded results are discarded: %s was edited, or the arguments or environment variables that it "
                "reads have changed",
                ", ".join(names),
            )
            self.sources = {}
            self._clear()

    def answer(self, key: CallKey) -> bytes | None:
        """Return the recorded result of a call, or None. A result of another call at its position is given up."""
        if key not in self:
            self._discard(key)
            return None
        self.reused += 1
        entry = self._entry(self._offsets[key[: POSITION.size]])
        return self._array[entry.start : entry.stop].tobytes()

    def __contains__(self, key: CallKey) -> bool:
        offset = self._offsets.get(key[: POSITION.size])
        return offset is not None and self._entry(offset).key == key

    def add(self, key: CallKey, value: bytes) -> bool:
        """Record a result. Return False if it was known already, or exceeds the budget."""
        if key in self:
            return False
        self._discard(key)
        size = _ENTRY.size + len(value)
        if self._used + size > self._budget and self._obsolete > self._used // 8:
            self._compact()
        if self._used + size > self._budget:
            if not self._has_warned:
                log.warning(
                    "the recorded results have reached records_mb=%d, so further calls would be computed again if main "
                    "restarts. Raise records_mb, or return smaller results",
                    self._budget >> 20,
                )
            self._has_warned = True
            return False
        self._append(key, value)
        self.is_saved = False
        return True

    def _entry(self, offset: int) -> _Entry:
        key, length = _ENTRY.unpack_from(self._array.data, offset)
        return _Entry(key, offset + _ENTRY.size, offset + _ENTRY.size + length)

    def _discard(self, key: CallKey) -> None:
        if (offset := self._offsets.pop(key[: POSITION.size], None)) is not None:
            self._obsolete += self._entry(offset).stop - offset

    def _append(self, key: CallKey, value: bytes | memoryview) -> None:
        start = self._used + _ENTRY.size
        stop = start + len(value)
        if stop > len(self._array):
            # Growing in steps keeps the layout of most snapshots the same, so that only changed blocks are stored.
            old, self._array = self._array, np.zeros(min(stop + stop // 4 + _BLOCK, max(stop, self._budget)), np.uint8)
            self._array[: self._used] = old[: self._used]
        _ENTRY.pack_into(self._array.data, self._used, key, len(value))
        self._array.data[start:stop] = value
        self._offsets[key[: POSITION.size]], self._used = self._used, stop

    def _compact(self) -> None:
        old, entries = self._array, [self._entry(offset) for offset in self._offsets.values()]
        self._clear()
        for entry in entries:
            self._append(entry.key, old.data[entry.start : entry.stop])

    def save(self) -> ObjectParts:
        """Return the parts of a snapshot."""
        self.is_saved = True
        header = {"format": _FORMAT, "used": self._used, "width": self.width, "sources": self.sources}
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
        self._array = np.frombuffer(parts[3], np.uint8).copy()
        while self._used < header["used"]:
            entry = self._entry(self._used)
            self._discard(entry.key)
            self._offsets[entry.key[: POSITION.size]], self._used = self._used, entry.stop

    def sizes(self) -> dict[str, int]:
        """Return the size of a snapshot."""
        return {"records": len(self._array) + len(self.result)}

    def digests(self) -> dict[str, int]:
        """Return what ``taskgraph chaos`` compares. The records do not count, since they arrive in any order."""
        return {"the result of main": self._digest_of_result(self.result) if self.result else 0}
