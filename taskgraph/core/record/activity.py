"""How the sampler learns what a rank does.

The functions in which it does not compute are marked. The sampler finds them on its stack, so a mark costs nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from types import CodeType, FrameType
from typing import Any, Protocol, TypeVar

from taskgraph.core.record.model import Activity, Kind, Variable
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import TaskId

F = TypeVar("F", bound=Callable[..., Any])

OTHERS = "the other ranks"
_PRECEDENCE: tuple[Activity, ...] = ("computing", "waiting", "saving", "recovering")
_marked: dict[CodeType, Activity] = {}


class Doing(NamedTuple):
    """What a rank does at one moment.

    Attributes
    ----------
    waits_for
        As in `RankRecord`.
    frame
        The innermost frame of the thread that runs the program, or waits in it.
    """

    activity: Activity
    waits_for: str = ""
    frame: FrameType | None = None


class Watched(Protocol):
    """A loop program, as far as it runs on this rank. The sampler asks it in its own thread, while the program runs."""

    @property
    def kind(self) -> Kind:
        """Which kind of program it is."""

    @property
    def last_boundary(self) -> tuple[int, float]:
        """A number that changes with each boundary, and what the last one has cost, in seconds."""

    def doing(self, main: FrameType, frames: Mapping[int, FrameType], first: TaskId) -> Doing | None:
        """Return what the rank does, or None if the worker knows it.

        Parameters
        ----------
        main, frames
            The innermost frame of the main thread, and that of each thread.
        first
            The first task that the rank runs.
        """

    def variables(self, task: TaskId) -> Iterable[Variable]:
        """Return the largest variables of a task."""


def counts_as(activity: Activity) -> Callable[[F], F]:
    """Return a decorator that lets the time within a function count as an activity. The function stays the same."""

    def mark(function: F) -> F:
        _marked[function.__code__] = activity
        return function

    return mark


def marked_activity(frames: Iterable[FrameType]) -> Activity:
    """Return the activity that the frames of some stacks show. A wait during a boundary is saving."""
    return max((_marked.get(frame.f_code, "computing") for frame in frames), key=_PRECEDENCE.index, default="computing")
