"""Trim a journal to the boundaries that the job may still resume from, so that it does not grow without limit.

Those are the boundaries of the stored checkpoints, and the recent boundaries, which may have a snapshot in memory or a
checkpoint that is still being written.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import deque

from taskgraph.config import Config
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.stored.same_name import numbered
from taskgraph.errors import CheckpointError
from taskgraph.loops.outputs.journal import FileJournal
from taskgraph.loops.outputs.recorder import PAUSED, FileRecorder
from taskgraph.loops.outputs.records import DamagedJournal

RECENT = 8
"""How many of the latest boundaries may still have a snapshot in memory."""
WRITING_S = 120.0
"""The longest time, in seconds, that we expect between a boundary and the appearance of its checkpoint in the store."""
SURVEY_S = 10.0
"""The shortest time between two listings of the checkpoint store, in seconds."""
WORK_PER_COST = 200
"""The pause after a trim, as a multiple of the CPU time that the trim took."""
LONGEST_S = 20.0
"""The longest time between two trims, in seconds."""
_JOIN_TIMEOUT_S = 30.0

log = logging.getLogger(__name__)


def pause_after(cost_s: float, *, has_store: bool) -> float:
    """Return the seconds until the next trim, given that the last one took `cost_s`.

    The pause is capped. A longer pause gives the next trim more to do, so without a cap the pauses would keep growing.
    """
    return max(SURVEY_S if has_store else 0.0, min(WORK_PER_COST * cost_s, LONGEST_S))


class Trimmer:
    """Trims a journal, except for its recent segments. It uses a thread, because the checkpoint store may hang."""

    def __init__(self, journal: FileJournal, config: Config, recorder: FileRecorder) -> None:
        self._journal, self._config, self._recorder = journal, numbered(config), recorder
        # Segment 0 counts as recent at first, since any boundary of an earlier launch may still be needed.
        self._recent = deque([(0, time.monotonic())])
        self._thread: threading.Thread | None = None
        self._due = 0.0

    def note(self, segment: int) -> None:
        """Note that `segment` begins, and start a trim if one is due."""
        now, wait_s = time.monotonic(), 0.0 if self._config.checkpoint is None else WRITING_S
        self._recent.append((segment, now))
        while len(self._recent) > RECENT and self._recent[0][1] < now - wait_s:
            self._recent.popleft()
        if now >= self._due:
            self._due = float("inf")
            self._thread = threading.Thread(None, self._trim, "taskgraph-journal", (self._recent[0][0],), daemon=True)
            self._thread.start()

    def join(self) -> None:
        """Wait for a running trim to finish, with a timeout."""
        if self._thread is not None:
            self._thread.join(_JOIN_TIMEOUT_S)

    def _trim(self, recent: int) -> None:
        try:
            with self._recorder.phase(PAUSED):
                self._journal.trim(self._of_checkpoints(), recent, self._config.outputs_limit_mb << 20)
        except (CheckpointError, DamagedJournal, OSError) as error:
            log.debug("the output journal could not be trimmed: %s", error)
        self._due = time.monotonic() + pause_after(time.thread_time(), has_store=self._config.checkpoint is not None)

    def _of_checkpoints(self) -> set[int]:
        """Return the segments that a resume from a stored checkpoint may roll back to.

        At the end of a loop, three consecutive boundaries have the same state. A checkpoint may therefore refer to a
        segment up to two before its own boundary.
        """
        if self._config.checkpoint is None:
            return set()
        names = CheckpointStore(self._config.checkpoint, self._config.name, patience_s=0).names()
        return {max(name.boundary - back, 0) for name in names for back in range(3)}
