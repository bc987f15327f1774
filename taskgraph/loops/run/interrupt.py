"""Ctrl-C in a job of one process: raise `KeyboardInterrupt` in the function of each task.

Python raises it only in the main thread, and the tasks have threads of their own. While they handle it, there is no
boundary. When they have ended, the job counts as unfinished, so its next run resumes from before the interrupt. If they
go on with their steps instead, so does the job.
"""

from __future__ import annotations

import signal
import threading
from collections.abc import Callable, Iterable
from functools import partial

from taskgraph.loops.run.turns import TurnThread
from taskgraph.state import patches
from taskgraph.state.patches import When


class InterruptHandled(KeyboardInterrupt):
    """Ends a job whose tasks have all caught the interrupt, and have returned."""


class Interrupt:
    """Passes SIGINT on to the tasks of this process.

    Attributes
    ----------
    is_active
        Whether the tasks handle an interrupt, or are about to.
    uncaught
        The first interrupt that has ended a task.
    """

    def __init__(self) -> None:
        self.is_active = False
        self.uncaught: KeyboardInterrupt | None = None

    def pass_to(self, threads: Callable[[], Iterable[TurnThread]]) -> None:
        """Pass SIGINT on to these threads during the job, unless the program has a handler of its own."""

        def handle(number: int, frame: object) -> None:
            running = [thread for thread in threads() if thread.ident and not thread.is_done]
            if self.is_active or not running:  # a second Ctrl-C does not wait for the tasks
                self.is_active = False
                raise KeyboardInterrupt
            self.is_active = True
            for thread in running:
                thread.interrupt()

        is_main = threading.current_thread() is threading.main_thread()
        if is_main and signal.getsignal(signal.SIGINT) is signal.default_int_handler:
            before = signal.signal(signal.SIGINT, handle)
            patches.note(When.JOB, "signal.SIGINT", partial(signal.signal, signal.SIGINT, before))
