"""Handle SIGUSR1 and SIGTERM, which batch systems send to a rank before they end a job.

The handlers are installed while a job with checkpoints runs. They do not replace handlers that the program has set. The
handler makes a single call; another thread does the rest.

A process that the program forks gets the default handlers back: `multiprocessing` ends its workers by SIGTERM.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from types import FrameType

TAKEN = (signal.SIGUSR1, signal.SIGTERM)

_forking = threading.local()


class StopSignals:
    """Calls `stop` with each of the signals that arrives."""

    def __init__(self, stop: Callable[[signal.Signals], None]) -> None:
        self._stop = stop

    def open(self) -> None:
        """Install the handlers. Does nothing outside of the main thread, where Python does not allow it."""
        if threading.current_thread() is threading.main_thread():
            for number in TAKEN:
                if signal.getsignal(number) is signal.SIG_DFL:
                    signal.signal(number, self)

    def close(self) -> None:
        """Restore the default handlers."""
        if threading.current_thread() is threading.main_thread():
            for number in _handled():
                if signal.getsignal(number) is self:
                    signal.signal(number, signal.SIG_DFL)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Handle a signal."""
        self._stop(signal.Signals(number))


def _handled() -> list[signal.Signals]:
    return [number for number in TAKEN if isinstance(signal.getsignal(number), StopSignals)]


def _block() -> None:
    """Block the signals during a fork. Python drops those that a child gets before it can change its handlers."""
    handled = _handled()
    _forking.blocked = set(handled) - signal.pthread_sigmask(signal.SIG_BLOCK, handled)


def _unblock() -> None:
    signal.pthread_sigmask(signal.SIG_UNBLOCK, _forking.blocked)


def _restore_defaults() -> None:
    for number in _handled():
        signal.signal(number, signal.SIG_DFL)
    _unblock()


os.register_at_fork(before=_block, after_in_parent=_unblock, after_in_child=_restore_defaults)
