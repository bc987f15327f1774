"""Stop a program that handles SIGTERM or SIGUSR1 by itself.

Its handler mostly sets a flag that ends the loop, and a state with that flag would end the next run too. So the handler
waits for one more boundary, and no other one follows. If the program then leaves its loop, the job is stopped, not
finished. If it goes on, so do the boundaries, after a while.
"""

from __future__ import annotations

import os
import signal
import threading
import time
from collections.abc import Callable
from types import FrameType
from typing import Any

from taskgraph.core.checkpoints.stop_signals import SUBPROCESSES, StopSignals
from taskgraph.loops.steps.steps_actions import Heard

PATIENCE_S = 2.0
"""A handler waits at most so long for the end of a step."""


class OwnHandlers:
    """Stands between the signals and the handlers of the program.

    Parameters
    ----------
    pause_s
        For how long no boundary is taken after a signal.

    Attributes
    ----------
    why
        Which signal came last.
    """

    def __init__(self, pause_s: float) -> None:
        self._pause_s, self._pid = pause_s, os.getpid()
        self._waiting: list[Callable[[], object]] = []
        self._timer: threading.Timer | None = None
        self._paused_until = 0.0
        self._has_left = False
        self._heard, self.why = Heard.NOTHING, "the program has handled a signal"

    def install(self) -> None:
        """Wrap the handlers that the program has set since the last call."""
        for number in (signal.SIGUSR1, signal.SIGTERM):
            handler = signal.getsignal(number)
            if callable(handler) and not isinstance(handler, StopSignals | _Wrapped):
                signal.signal(number, _Wrapped(self._on_signal, handler))

    def _on_signal(self, number: int, call: Callable[[], object]) -> None:
        if os.getpid() != self._pid:  # a forked worker
            call()
            return
        self.why = f"the program has handled {signal.Signals(number).name}"
        # A step whose subprocesses the signal may have hit must not reach a boundary, so its handler does not wait.
        if self._timer is None and not self.is_paused and not SUBPROCESSES.may_be_hit(number):
            self._waiting, self._heard = [call], Heard.WAITING
            self._timer = threading.Timer(PATIENCE_S, signal.pthread_kill, [threading.get_ident(), number])
            self._timer.daemon = True
            self._timer.start()
            return
        self._waiting, self._heard = self._waiting or [call], Heard.HANDLED
        self.deliver()

    def take_heard(self) -> Heard:
        """Return what has happened since the last call."""
        heard, self._heard = self._heard, Heard.NOTHING
        return heard

    @property
    def is_paused(self) -> bool:
        """Whether a boundary might save what a handler has done."""
        return self._has_left or time.monotonic() < self._paused_until

    def deliver(self) -> None:
        """Call the handler that waits, if there is one, and pause the boundaries."""
        self._paused_until = time.monotonic() + self._pause_s
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting, self._timer = self._waiting, [], None
        for call in waiting:
            call()

    def leave_loop(self) -> None:
        """Note that the program has left a loop before its end."""
        self._has_left = self.is_paused

    @property
    def has_left(self) -> bool:
        """Whether the program has left a loop after a signal."""
        return self._has_left


class _Wrapped:
    def __init__(self, hear: Callable[[int, Callable[[], object]], None], handler: Any) -> None:
        self._hear, self._handler = hear, handler

    def __call__(self, number: int, frame: FrameType | None) -> None:
        self._hear(number, lambda: self._handler(number, frame))
