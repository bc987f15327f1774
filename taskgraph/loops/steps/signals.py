"""Stop a `taskgraph.steps` job cleanly when the program has its own handler for SIGTERM or SIGUSR1.

Such a handler usually sets a flag that ends the loop. If a snapshot contained that flag, the resumed run would end at
once too. So we delay the handler until the job has taken one more snapshot, then call it, and suspend further
snapshots. If the program then leaves its loop, the job counts as stopped, not as finished. If the program continues,
snapshots resume after a while.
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
"""The longest time, in seconds, for which a handler is delayed while the current step finishes."""


class OwnHandlers:
    """Intercepts SIGTERM and SIGUSR1, and decides when the program's own handlers for them run.

    Parameters
    ----------
    pause_s
        For how many seconds snapshots are suspended after a handler has run.

    Attributes
    ----------
    why
        The reason for stopping, for messages. It names the latest signal.
    """

    def __init__(self, pause_s: float) -> None:
        self._pause_s, self._pid = pause_s, os.getpid()
        self._waiting: list[Callable[[], object]] = []
        self._timer: threading.Timer | None = None
        self._paused_until = 0.0
        self._has_left = False
        self._heard, self.why = Heard.NOTHING, "the program has handled a signal"

    def install(self) -> None:
        """Wrap the handlers that the program has installed since the last call."""
        for number in (signal.SIGUSR1, signal.SIGTERM):
            handler = signal.getsignal(number)
            if callable(handler) and not isinstance(handler, StopSignals | _Wrapped):
                signal.signal(number, _Wrapped(self._on_signal, handler))

    def _on_signal(self, number: int, call: Callable[[], object]) -> None:
        """Delay `call`, the program's handler, if possible. Otherwise run the handler now.

        A timer sends the signal again after `PATIENCE_S`. That signal, or any other second one, ends the delay.
        """
        if os.getpid() != self._pid:  # a forked child inherits the wrapper, but takes no snapshots
            call()
            return
        self.why = f"the program has handled {signal.Signals(number).name}"
        # If the signal may also have killed a subprocess, the current step's results may be incomplete and must not be
        # saved. There is then no snapshot to wait for, so the handler runs at once.
        if self._timer is None and not self.is_paused and not SUBPROCESSES.may_be_hit(number):
            self._waiting, self._heard = [call], Heard.WAITING
            self._timer = threading.Timer(PATIENCE_S, signal.pthread_kill, [threading.get_ident(), number])
            self._timer.daemon = True
            self._timer.start()
            return
        self._waiting, self._heard = self._waiting or [call], Heard.HANDLED
        self.deliver()

    def take_heard(self) -> Heard:
        """Return whether a handler was delayed or had to run at once since the last call, and reset that status."""
        heard, self._heard = self._heard, Heard.NOTHING
        return heard

    @property
    def is_paused(self) -> bool:
        """Whether snapshots are suspended, because they might capture the effects of a handler."""
        return self._has_left or time.monotonic() < self._paused_until

    def deliver(self) -> None:
        """Suspend snapshots, and call the delayed handler if there is one."""
        self._paused_until = time.monotonic() + self._pause_s
        if self._timer is not None:
            self._timer.cancel()
        waiting, self._waiting, self._timer = self._waiting, [], None
        for call in waiting:
            call()

    def leave_loop(self) -> None:
        """Note that the program has left a loop early. If snapshots are suspended, we attribute that to the signal."""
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
