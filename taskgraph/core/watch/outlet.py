"""Copy the record to a place beyond this machine, and take commands from there. A slow store delays only this."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable

from taskgraph.core.watch.record_place import RecordPlace
from taskgraph.errors import CheckpointError

log = logging.getLogger(__name__)

LOOK_S = 1.0
WORK_PER_COST = 200
"""The shortest time between two looks, as a multiple of the cost of one. The directory may have many files."""
LONGEST_S = 60.0
"""The longest time between two copies, in seconds."""
_LAST_S = 5.0


def backoff_s(age_s: float, longest_s: float) -> float:
    """Return the time between two copies of what nobody watches. It grows, so a short job has some too."""
    return min(max(age_s / 4, 2.0), longest_s)


class Outlet:
    """A thread that keeps one place up to date.

    Parameters
    ----------
    serve
        Takes the commands that wait at the place.
    is_kept
        Whether the user has asked for this copy. Otherwise it is removed when the job has finished.
    """

    def __init__(self, place: RecordPlace, serve: Callable[[RecordPlace], None], *, is_kept: bool) -> None:
        self.place, self._serve, self.is_kept = place, serve, is_kept
        self._content: bytes | None = None
        self._written: bytes | None = None
        self._began = self._due = time.monotonic()
        self._news = threading.Event()
        self._is_over = self._is_finished = self._has_failed = False
        self._thread = threading.Thread(target=self._run, name="taskgraph-record", daemon=True)
        self._thread.start()

    @property
    def has_all(self) -> bool:
        """Whether the last record has arrived at the place."""
        return self._content is not None and self._written is self._content

    def offer(self, content: bytes, *, is_urgent: bool) -> None:
        """Let this be the next copy."""
        self._content = content
        if is_urgent:
            self._due = 0.0
            self._news.set()

    def close(self, *, is_finished: bool) -> None:
        """Write the last copy, or remove it, and end the thread. Does not wait long for the store."""
        self._is_over, self._is_finished = True, is_finished
        self._news.set()
        self._thread.join(_LAST_S)

    def _run(self) -> None:
        while True:
            is_over, cpu_s = self._is_over, time.thread_time()
            try:
                self._run_once(is_over=is_over)
            except CheckpointError as error:
                if self.is_kept and not self._has_failed:  # the checkpoints have a warning of their own
                    log.warning("the record of the job could not be written: %s", error)
                self._has_failed = True
            if is_over:
                return
            self._news.wait(min(max(LOOK_S, WORK_PER_COST * (time.thread_time() - cpu_s)), _LAST_S))
            self._news.clear()

    def _run_once(self, *, is_over: bool) -> None:
        content, now = self._content, time.monotonic()
        if is_over and self._is_finished and not self.is_kept:
            self.place.remove()
        elif content is not None and content is not self._written and (is_over or now >= self._due):
            self._due = now + backoff_s(now - self._began, LONGEST_S)
            if self._written is None:
                self.place.make()
            self.place.write(content)
            self._written = content
        if not is_over:
            self._serve(self.place)
