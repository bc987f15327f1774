"""Report to the sampler what the tasks of `taskgraph.run` are doing on this rank.

The sampler periodically records each rank's activity for ``taskgraph top`` and the record. The main thread's stack is
not enough here, because the user's code runs in the task threads.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from types import FrameType

from taskgraph._native.state.interpreter import stack_of
from taskgraph.core.record.activity import OTHERS, Doing, marked_activity
from taskgraph.core.record.model import Kind, Variable
from taskgraph.core.record.words import several
from taskgraph.core.watch.frames import awaited_call
from taskgraph.ids import TaskId
from taskgraph.loops.run.scheduler import Scheduler
from taskgraph.loops.run.task import LoopTask


class WatchedTasks:
    """Implements `Watched` for a loop program. `made` contains the tasks that this process has built, by id."""

    kind: Kind = "tg.run"

    def __init__(self, made: Mapping[TaskId, LoopTask]) -> None:
        self._made = made
        self._scheduler: Scheduler | None = None

    @property
    def last_boundary(self) -> tuple[int, float]:
        """The number of the last boundary, and its cost in seconds."""
        return (0, 0.0) if self._scheduler is None else self._scheduler.last_boundary

    def doing(self, main: FrameType, frames: Mapping[int, FrameType], first: TaskId) -> Doing | None:
        """Return the activity of the running task. If no task can run, report the wait of the one that ran last."""
        self._scheduler = self._made[first].scheduler  # each generation has a new scheduler
        current = None if self._scheduler is None else self._scheduler.current
        if current is None or (frame := frames.get(current.thread.ident)) is None:
            return None
        task, runs = self._made[current.id], current.thread.runs
        activity = marked_activity(stack_of(main) + stack_of(frame if runs else None))
        if runs and task.is_replaying:
            return Doing("recovering", "", frame)
        if activity not in ("computing", "waiting") or (activity == "computing" and not runs):
            return Doing(activity, "", frame)
        if not task.mailbox.has_news:
            sources = dict.fromkeys(source for source, _ in task.mailbox.awaits)
            return Doing("waiting", several("task", sources) if min(sources, default=-1) >= 0 else "any task", frame)
        call = OTHERS if activity == "waiting" else awaited_call(frame)
        return Doing("waiting", call, frame) if call else Doing("computing", "", frame)

    def variables(self, task: TaskId) -> Iterable[Variable]:
        """Return the largest variables of a task."""
        return self._made[task].sizes.largest
