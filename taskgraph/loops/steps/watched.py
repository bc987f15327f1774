"""Tell the sampler what a program with `taskgraph.steps` does on this rank."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Mapping
from types import FrameType

from greenlet import getcurrent

from taskgraph._native.state.interpreter import stack_of
from taskgraph.core.record.activity import OTHERS, Doing, marked_activity
from taskgraph.core.record.model import Kind, Variable
from taskgraph.core.watch.frames import awaited_call
from taskgraph.ids import TaskId
from taskgraph.loops.variables.sizes import Sizes


class WatchedProgram:
    """The `Watched` of the program that makes it. Its session keeps the attributes up to date.

    Attributes
    ----------
    is_replaying
        Whether the program has a state to resume from, and has not reached its step.
    gaps
        Returns why the job is not protected.
    """

    kind: Kind = "tg.steps"

    def __init__(self) -> None:
        self.last_boundary = 0, 0.0
        self.is_replaying = False
        self.sizes = Sizes()
        self.gaps: Callable[[], list[str]] = list
        self._program, self._native_id = getcurrent(), threading.get_native_id()

    def doing(self, main: FrameType, frames: Mapping[int, FrameType], first: TaskId) -> Doing:
        """Return what the program does, or the engine on its behalf."""
        frame = self._program.gr_frame or main
        activity = "recovering" if self.is_replaying else marked_activity(stack_of(main) + stack_of(frame))
        if activity == "computing" and (call := awaited_call(main, self._native_id)) is not None:
            return Doing("waiting", call, frame)
        return Doing(activity, OTHERS if activity == "waiting" else "", frame)

    def suspended(self) -> FrameType | None:
        """Return the innermost frame of the program if it waits for the engine."""
        frame: FrameType | None = self._program.gr_frame
        return frame

    def variables(self, task: TaskId) -> Iterable[Variable]:
        """Return the largest variables of the program."""
        return self.sizes.largest
