"""When Slurm ends the batch job, so that a checkpoint can be complete by then."""

from __future__ import annotations

import math
import os
import threading
import time

from taskgraph.core.system import slurm
from taskgraph.core.system.child_usage import CHILD_USAGE

ASK_EVERY_S = 300.0
"""A limit may be changed while the job runs, which only ``scontrol`` shows. Sites object to frequent calls."""


class Deadline:
    """The end of the batch job. Only a process that looks at it asks Slurm, in a thread, since that may take long."""

    def __init__(self) -> None:
        self._at, self._asked_at = math.inf, -math.inf
        self._environ = dict(os.environ)  # the program may change it while another thread reads it

    def seconds_left(self) -> float:
        """Return the time until the end; infinite if there is none, or if Slurm has not answered yet."""
        now = time.monotonic()
        if now >= self._asked_at + ASK_EVERY_S:
            self._asked_at = now
            if slurm.in_batch_job(self._environ):
                threading.Thread(target=self._ask, name="taskgraph-deadline", daemon=True).start()
        return self._at - now

    def ask_again(self) -> None:
        """Let the next look ask Slurm, because a preemption may have moved the end."""
        self._asked_at = -math.inf

    def _ask(self) -> None:
        with CHILD_USAGE.own_child():
            left_s = slurm.seconds_left(self._environ, self._at - time.monotonic())
        self._at = time.monotonic() + left_s


DEADLINE = Deadline()
"""All jobs of a process share it."""
