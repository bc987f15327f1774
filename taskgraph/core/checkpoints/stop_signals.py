"""Handle SIGUSR1, SIGUSR2 and SIGTERM, which batch systems send to a rank before they end a job.

The handlers are installed while a job with checkpoints runs. They do not replace handlers that the program has set. The
handler makes a single call; another thread does the rest. After the job, the warnings of a time limit keep a handler,
which leaves them to the program's next job. SIGTERM ends the driver as usual.

A process that the program forks gets the default handlers back: `multiprocessing` ends its workers by SIGTERM.

Such a signal usually reaches all processes of the job. If an epoch is waiting for an external solver, it sees that
solver fail, and may go on with a NaN or half an output file. So the handler also says whether the rank has subprocesses
that the signal may have hit.
"""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Callable
from dataclasses import replace
from types import FrameType

from taskgraph.core.protocol.stopping import WARNINGS, StopRequested, after_signal, for_next_job
from taskgraph.core.system import invocation
from taskgraph.core.system.child_process import is_unharmed_by
from taskgraph.core.system.child_usage import CHILD_USAGE
from taskgraph.core.system.processes import Process, descendants, signal_mask
from taskgraph.ids import Rank

TAKEN = (*WARNINGS, signal.SIGTERM)

_forking = threading.local()


class Subprocesses:
    """Tells whether a signal to all processes of the job may have hit a subprocess of the current epoch.

    Python runs a handler only when the call that was under way has returned, and `os.system` has reaped its child by
    then. What is left of such a child is its share in the resource usage of all children, which is therefore sampled.
    """

    def __init__(self) -> None:
        self.begin()

    def begin(self) -> None:
        """Forget the children that have ended so far."""
        self._epoch = -1
        self._before_epoch = self._latest = CHILD_USAGE.of_program()

    def note_epoch(self, epoch: int) -> None:
        """Take a sample, given the current epoch. Rare samples only let children of earlier epochs count too."""
        if epoch != self._epoch:
            self._epoch, self._before_epoch = epoch, self._latest
        self._latest = CHILD_USAGE.of_program()

    def may_be_hit(self, number: int) -> bool:
        """Return whether a child has ended during this epoch, or a subprocess is exposed to a signal."""
        exposed = (one for one in descendants(Process.current()) if not is_unharmed_by(one, number))
        return any(exposed) or CHILD_USAGE.of_program() != self._before_epoch


SUBPROCESSES = Subprocesses()


class PendingStop:
    """A request to stop that a job has outlived by finishing, or that came between jobs. The next job obeys it."""

    def __init__(self) -> None:
        self._request: StopRequested | None = None

    def leave(self, request: StopRequested | None) -> None:
        """Keep the last request of a finished job. At a prompt, the user decides whether there is a next one."""
        if request is not None and not invocation.is_interactive():
            self._request = for_next_job(request)

    def hear(self, number: signal.Signals, is_damaged: bool) -> None:
        """Keep a signal that arrives between jobs, where it can damage no epoch."""
        self._request = self._request or after_signal(0, number, 1, is_damaged=False)

    def take(self, rank: Rank = 0) -> StopRequested | None:
        """Return that request, once, given the rank of this process in the next job."""
        request, self._request = self._request, None
        return request and replace(request, rank=rank)


PENDING_STOP = PendingStop()


class StopSignals:
    """Calls `stop` with each of the signals that arrives, and with whether it may have damaged the current epoch."""

    def __init__(self, stop: Callable[[signal.Signals, bool], None]) -> None:
        self._stop = stop
        self.note_epoch = SUBPROCESSES.note_epoch

    def open(self) -> None:
        """Install the handlers. Does nothing outside of the main thread, where Python does not allow it."""
        SUBPROCESSES.begin()
        if threading.current_thread() is threading.main_thread():
            # Python does not know the handlers that compiled code sets later, such as `faulthandler.register`.
            is_taken = signal.SIGUSR2 in signal_mask(Process.current(), "SigCgt")
            for number in TAKEN:
                handler = signal.getsignal(number)
                is_free = handler is signal.SIG_DFL and not (number == signal.SIGUSR2 and is_taken)
                if is_free or handler is _BETWEEN_JOBS:
                    signal.signal(number, self)

    def any_handled(self) -> signal.Signals | None:
        """Return one of the signals that come here, unless the program handles them all."""
        return next((number for number in TAKEN if signal.getsignal(number) is self), None)

    def close(self) -> None:
        """Remove the handlers. A script goes on listening for warnings."""
        if threading.current_thread() is threading.main_thread():
            for number in _handled():
                if signal.getsignal(number) is self:
                    is_kept = number in WARNINGS and not invocation.is_interactive()
                    signal.signal(number, _BETWEEN_JOBS if is_kept else signal.SIG_DFL)

    def __call__(self, number: int, frame: FrameType | None) -> None:
        """Handle a signal."""
        self._stop(signal.Signals(number), SUBPROCESSES.may_be_hit(number))


_BETWEEN_JOBS = StopSignals(PENDING_STOP.hear)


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
