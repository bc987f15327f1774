"""Know the logs of one rank and its children without listing their directory.

That directory has a log for each rank and segment. If each rank listed it, the work of a metadata server would grow
with the square of the ranks. So the recording library announces each log that it opens, in a ring in shared memory.
"""

from __future__ import annotations

import ctypes
import threading
import time
from collections import deque
from contextlib import suppress

from taskgraph.loops.outputs.logs import ChangeLogs, LogSpan

RING_LENGTH = 1024


class _OpenedLog(ctypes.Structure):
    _fields_ = tuple((name, ctypes.c_int64) for name in ("number", "segment", "process"))


class LogRing(ctypes.Structure):
    """The latest announcements. The layout must match the end of ``Settings`` in ``journal.h``."""

    _fields_ = (("count", ctypes.c_int64), ("slots", _OpenedLog * RING_LENGTH))


class OwnLogs:
    """The logs that the rank with the id `process`, and its children, open in the directory of `logs` from now on."""

    def __init__(self, logs: ChangeLogs, ring: LogRing, process: int) -> None:
        self.logs, self._ring, self._own = logs, ring, f".{process:x}."
        self._taken: int = ring.count
        self._names: dict[int, set[str]] = {}
        self._ends: deque[tuple[int, float]] = deque()
        self._lock = threading.Lock()

    def spans(self, first: int = 0) -> list[LogSpan]:
        """Return the logs from the segment `first` on. They may have been merged or deleted meanwhile."""
        with self._lock:
            self._take()
            return [LogSpan(at, at, tuple(sorted(self._names[at]))) for at in sorted(self._names) if at >= first]

    def end_segment(self, segment: int, kept_s: float) -> None:
        """Empty the ring at the end of `segment`, and forget the segments that ended over `kept_s` seconds ago."""
        with self._lock:
            self._take()
            self._ends.append((segment, now := time.monotonic()))
            while self._ends[0][1] < now - kept_s:
                self._names.pop(self._ends.popleft()[0], None)

    def _take(self) -> None:
        first, self._taken = self._taken, self._ring.count
        for index in range(first, self._taken):
            slot = self._ring.slots[index % RING_LENGTH]
            if slot.number != index + 1:  # the ring has overflowed, or a child is still filling the slot
                self._list()
                return
            self._add(slot.segment, f"{slot.segment}{self._own}{slot.process:x}.log")

    def _list(self) -> None:
        with suppress(OSError):
            for span in self.logs.spans():
                for name in span.names:
                    if self._own in name:
                        self._add(span.first, name)

    def _add(self, segment: int, name: str) -> None:
        self._names.setdefault(segment, set()).add(name)
