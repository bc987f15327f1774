"""Show the progress of a job on a terminal or in a log, without delaying the job."""

from __future__ import annotations

import io
import logging
import select
import sys
import threading
import time
from collections import deque
from collections.abc import Callable
from typing import Literal, TextIO

from taskgraph.core.protocol.pulse import OwnProgress
from taskgraph.core.record.words import duration, speed
from taskgraph.core.watch.console.bar import Bar
from taskgraph.ids import Epoch
from taskgraph.notices import discard_standard_error, notice, write_lines

WINDOW_S = 10.0


class Rate:
    """The recent epochs, or steps, per second. Only one thread may call it at a time.

    It is measured from the end of one epoch to the end of another, at least `WINDOW_S` seconds apart if possible.
    """

    def __init__(self, unit: str = "epoch") -> None:
        self._unit = unit
        self._changes: deque[tuple[float, Epoch]] = deque()
        self._still_s = 0.0

    def note(self, now: float, epoch: Epoch) -> None:
        """Record that `epoch` epochs were finished at time `now`, in seconds."""
        changes = self._changes
        if changes and epoch < changes[-1][1]:
            changes.clear()  # the job has resumed from an older boundary
        if not changes or epoch > changes[-1][1]:
            changes.append((now, epoch))
            while len(changes) > 2 and changes[1][0] <= now - WINDOW_S:
                changes.popleft()
        self._still_s = now - changes[-1][0]

    @property
    def _epoch_s(self) -> float:
        """The time of an epoch; 0 if it is unknown, or if the job has stood still for much longer."""
        if len(self._changes) < 2:
            return 0.0
        (before, first), (after, last) = self._changes[0], self._changes[-1]
        epoch_s = (after - before) / (last - first)
        return epoch_s if self._still_s < max(WINDOW_S, 3 * epoch_s) else 0.0

    def left(self, epochs: int) -> str:
        """Return the time for `epochs` more epochs as text, or an empty string. The first of them is under way."""
        epoch_s = self._epoch_s
        left_s = epochs * epoch_s - min(self._still_s, epoch_s)
        return f"{duration(max(left_s, 1))} left" if left_s > 0 else ""

    def __str__(self) -> str:
        """Return the pace as text, or an empty string if it is unknown."""
        return speed(1 / self._epoch_s, self._unit) if self._epoch_s else ""


log = logging.getLogger(__name__)

BAR_EVERY_S = 0.1
LINE_EVERY_S = 10.0


class Progress:
    """Shows the progress of a job on stderr. Its methods may be called from any thread and never raise.

    Parameters
    ----------
    mode
        ``"bar"`` draws a bar. The stream need not be a terminal, because under a launcher it is a pipe to one.
        ``"lines"`` writes a line every ten seconds, the first one after ten seconds. ``"off"`` writes nothing.
    name
        The job's name, shown before the figures.
    unit
        What is counted: ``"epoch"`` or ``"step"``.
    stream
        The stream to write to. Default: ``sys.stderr``.
    clock
        Returns the time in seconds.

    Attributes
    ----------
    logged
        Returns the newest logged numbers as text.
    """

    def __init__(
        self,
        mode: Literal["bar", "lines", "off"],
        *,
        name: str = "",
        unit: str = "epoch",
        stream: TextIO | None = None,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self._stream = sys.stderr if stream is None else stream
        # If stderr was closed before the process started, `sys.stderr` is None, although its type does not allow it.
        self._mode = mode if self._stream is not None else "off"
        self._name, self._where = name, ""
        self._clock = clock
        self._lock = threading.Lock()
        self._unit = unit
        self._pace = Rate(unit)
        self._own: OwnProgress | None = None
        self._bar: Bar | None = None
        self._shown: tuple[Epoch, int | None] | None = None
        self._latest: tuple[Epoch, int | None] = (0, None)
        self._next = clock()
        self._next_line = self._next + LINE_EVERY_S
        self.logged: Callable[[], str] = str

    def update(self, epoch: Epoch, epochs: int | None = None, name: str | None = None, where: str = "") -> None:
        """Record that `epoch` of `epochs` epochs are finished (None: the total is unknown), and perhaps a new name.

        `where` is the position in nested loops. This is cheap enough to call after every epoch.
        """
        now = self._clock()
        self._name = self._name if name is None else name
        self._latest, self._where = (epoch, epochs), where
        if now < self._next or self._mode == "off" or not self._lock.acquire(blocking=False):
            return
        try:
            self._next = now + BAR_EVERY_S
            self._pace.note(now, epoch)  # also between two lines, to see when an epoch ends
            if self._mode == "bar" or now >= self._next_line:
                self._next_line = now + LINE_EVERY_S
                self._show()
        finally:
            self._lock.release()

    def update_own(self, own: OwnProgress) -> None:
        """Like `update`, for a job that counts something other than its epochs."""
        if own.unit != self._unit:
            self._unit, self._pace = own.unit, Rate(own.unit)
        self._own = own
        self.update(own.done, own.total)

    def close(self) -> None:
        """Draw the bar for the last time. Later calls show nothing."""
        if not self._lock.acquire(timeout=1):  # another thread is blocked in a write, so the stream is unusable
            return
        try:
            if self._bar is not None and self._mode == "bar":
                if self._shown != self._latest:
                    self._show()
                self._attempt(self._bar.finish)
            self._mode = "off"
        finally:
            self._lock.release()

    def _show(self) -> None:
        epoch, epochs = self._shown = self._latest
        if self._mode == "bar":
            self._attempt(lambda: self._draw(epoch, epochs))
        elif self._mode == "lines":
            figures = [self._count(epoch, epochs), self._figures(epoch, epochs)]
            line = (f"{self._name}: " if self._name else "") + ", ".join(filter(None, figures))
            self._attempt(lambda: write_lines(self._stream, [notice(line)]))

    def _count(self, epoch: Epoch, epochs: int | None) -> str:
        if self._own is not None:
            return str(self._own)
        done = f"{epoch}" if epochs is None else f"{epoch} of {epochs}"
        return f"{self._where} ({done} done)" if self._where else f"{self._unit} {done}"

    def _figures(self, epoch: Epoch, epochs: int | None) -> str:
        left = "" if epochs is None else self._pace.left(epochs - epoch)
        return ", ".join(filter(None, [str(self._pace), left, self.logged()]))

    def _draw(self, epoch: Epoch, epochs: int | None) -> None:
        if self._bar is None:
            self._bar = Bar(self._stream)
        figures = ["" if self._own is None else self._own.detail, self._figures(epoch, epochs)]
        self._bar.draw(self._name, epoch, epochs, ", ".join(filter(None, figures)))

    def _attempt(self, write: Callable[[], None]) -> None:
        """Write if the stream will not block. After an error nothing more is written to it."""
        try:
            if _has_room(self._stream):
                write()
        except Exception as error:  # the launcher has ended, or the stream was closed or replaced by the user
            log.debug("progress is off: %s", error)
            self._mode = "off"
            if isinstance(error, BrokenPipeError) and self._stream is sys.stderr:
                discard_standard_error()


def _has_room(stream: TextIO) -> bool:
    """Return True if a short write will not block. It would block if the launcher does not read from its pipe."""
    try:
        descriptor = stream.fileno()
    except (AttributeError, io.UnsupportedOperation):
        return True
    return bool(select.select([], [descriptor], [], 0)[1])
