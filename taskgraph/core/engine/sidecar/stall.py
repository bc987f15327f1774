"""Warn about a rank whose main thread makes no progress.

The job keeps running, because only a person can tell whether it is stuck or just slow.
"""

from __future__ import annotations

import logging
import threading
import traceback
from types import FrameType

from taskgraph._native.channels.channel import EpochRunner
from taskgraph._native.state.interpreter import current_frames, stack_of
from taskgraph.core.etcd.coordinator import Coordinator
from taskgraph.core.tasks.task_messenger import RunsLoops
from taskgraph.ids import Rank

log = logging.getLogger(__name__)

LOOK_S = 1.0


def formatted_stack(frame: FrameType) -> str:
    """Return the stack of another thread as in a traceback, given its innermost frame."""
    lines = ((one, one.f_lineno) for one in reversed(stack_of(frame)))
    return "".join(traceback.StackSummary.extract(lines).format()).rstrip()


class StallWatch:
    """The periodic task of a rank's sidecar that checks the progress of the main thread.

    Parameters
    ----------
    timeout_s
        The number of seconds without progress after which one warning is logged. 0 turns the warning off.
    thread
        The identifier of the thread to watch. The default is the calling thread.
    """

    needs_etcd = False

    def __init__(self, rank: Rank, timeout_s: float, thread: int | None = None) -> None:
        self._rank = rank
        self._timeout_s = timeout_s
        self._thread = threading.get_ident() if thread is None else thread
        self._runner: EpochRunner | None = None
        self._seen: object = None
        self._since = 0.0
        self._reported = False

    def excuse(self) -> None:
        """Restart the timeout, because the main thread is waiting for work that does make progress."""
        self._seen = None

    def watch(self, runner: EpochRunner) -> None:
        """Watch this runner from now on."""
        self._runner = runner

    def run(self, coordinator: Coordinator, now: float) -> float:
        """Check for progress."""
        again_s = min(LOOK_S, self._timeout_s / 4 or LOOK_S)
        if self._runner is None:
            return again_s
        running, awaited = self._runner.running, tuple(self._runner.awaited())
        owner = None if running is None else getattr(running.compute, "__self__", None)
        loops = owner if isinstance(owner, RunsLoops) else None
        seen = (self._runner.number, id(running), awaited if running is None else (), loops and loops.steps_of_rank())
        if seen != self._seen:
            self._seen, self._since, self._reported = seen, now, False
        elif 0 < self._timeout_s <= now - self._since and not self._reported:
            self._reported = True
            doing = self._describe(self._runner) if loops is None else loops.describe_rank(self._runner.caller)
            log.warning("rank %d has made no progress for %.0f s: %s", self._rank, now - self._since, doing)
        return again_s

    def finish(self, coordinator: Coordinator) -> None:
        """Do nothing."""

    def _describe(self, runner: EpochRunner) -> str:
        running, awaited, caller = runner.running, runner.awaited(), runner.caller
        if running is not None:
            name = getattr(running.compute, "__qualname__", type(running.compute).__name__)
            doing = f"task {running.task} is computing in its processor {running.index} ({name})"
        elif caller is not None:
            doing = f"task {caller} is running code outside of its processors"
        elif awaited:
            doing = f"it is waiting for {' and '.join(f'channel {channel}' for channel in awaited[:3])}"
            doing += f" and {len(awaited) - 3} more" if len(awaited) > 3 else ""
        else:
            doing = "it is between two epochs"
        frame = current_frames().get(self._thread)
        stack = "" if frame is None else "\n" + formatted_stack(frame)
        return f"epoch {runner.number}, {doing}{stack}"
