"""Keep track of which callbacks have run, and let another thread put an end to them.

A task's *callbacks* are its `on_commit` calls and its method ``committed``. They run after a snapshot, so the snapshot
lists them as pending, and a resume would repeat them unless it learns how far they have come.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable

from taskgraph.data_classes import NamedTuple
from taskgraph.errors import EpochAborted
from taskgraph.ids import Epoch, Generation, TaskId


class Called(NamedTuple):
    """The callbacks of a task that have run: the calls below a number, and ``committed`` below an epoch."""

    calls: int = 0
    committed: Epoch = 0


ALL_CALLED = Called(sys.maxsize, sys.maxsize)
STOP_WAIT_S = 5.0
"""How long a job that stops waits for the threads of its calls. The next run repeats the calls that are not done."""


class CallbackProgress:
    """How far the callbacks of this rank's tasks have come in the current generation.

    The main thread sets `is_calling` and then reads `_halted`. The checkpoint thread sets `_halted` and then reads
    `is_calling`. So either the main thread begins no further callback, or the checkpoint thread knows that it has to
    look again. Once it finds `is_calling` false, the counts are final.

    Attributes
    ----------
    is_calling
        Whether the main thread is running callbacks.
    calls, committed
        The fields of `Called`, by task. The main thread updates them after each callback.
    unfinished
        `CommitCalls.done_within` of each task that has made calls.
    """

    def __init__(self) -> None:
        self._halted: Generation | None = None
        self.adopt(0)

    def adopt(self, generation: Generation) -> None:
        """Begin a generation. For the main thread."""
        self._generation = generation
        self.is_calling = False
        self.calls: dict[TaskId, int] = {}
        self.committed: dict[TaskId, Epoch] = {}
        self.unfinished: dict[TaskId, Callable[[float], int]] = {}

    def proceed(self) -> None:
        """Raise EpochAborted if no further callback may begin. The rank then waits for the end of the job."""
        self.is_calling = True
        if self._halted == self._generation:
            raise EpochAborted

    def halt(self, generation: Generation) -> bool:
        """Let no further callback begin in a generation. Return True if none is running."""
        self._halted = generation
        return not self.is_calling

    def by_task(self, wait_s: float = STOP_WAIT_S) -> dict[TaskId, Called]:
        """Return the progress of each task that has run a callback. Wait for the work that its calls have started."""
        calls, committed, until = self.calls.copy(), self.committed.copy(), time.monotonic() + wait_s
        for task, done_within in self.unfinished.copy().items():
            calls[task] = max(calls[task], done_within(max(until - time.monotonic(), 1e-9)))
        return {task: Called(calls.get(task, 0), committed.get(task, 0)) for task in calls.keys() | committed.keys()}
