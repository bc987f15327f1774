"""Record what a restarted function needs to find its way to the step where its snapshot was taken.

The function runs again from its beginning. A loop that was over yields no step: its last state is restored, and the
program goes on behind it. A loop that the program has left in another way, or that is still open around the current
one, runs its last steps again. Outside of loops, and in such steps, `comm` returns what it returned the first time.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from taskgraph.loops.resume.marks import Mark

if TYPE_CHECKING:
    from taskgraph.loops.run.steps import TaskSteps

MOST_BYTES = 16 << 20
"""If the steps that may have to run again have received more than this, the trail begins again at the next step."""


@dataclass(slots=True)
class _Open:
    """A loop that runs.

    Attributes
    ----------
    steps
        The loop ends when the function drops this object.
    first_received, first_mark
        The lengths of the trail where the loop began.
    mark
        From where the loop could run again. None: it cannot, and what it receives is not recorded.
    is_marked
        Whether the trail contains this mark, because another loop has begun within the loop.
    has_inner
        Whether other loops run within the loop.
    """

    steps: weakref.ref[TaskSteps]
    first_received: int
    first_mark: int
    mark: Mark | None
    is_marked: bool = False
    has_inner: bool = False


class Trail:
    """What one task has received, and its loops.

    Parameters
    ----------
    received, marks
        The trail of the function that was restarted.

    Attributes
    ----------
    received
        What `comm` has returned, pickled.
    """

    def __init__(self, received: Iterable[bytes], marks: Iterable[Mark]) -> None:
        self.received = list(received)
        self.marks = list(marks)
        self._open: list[_Open] = []
        self._bytes = 0

    @property
    def steps(self) -> TaskSteps | None:
        """The innermost loop that runs."""
        return self._open[-1].steps() if self._open else None

    @property
    def all_steps(self) -> list[TaskSteps]:
        """All loops that run, the outermost first."""
        return [steps for loop in self._open if (steps := loop.steps()) is not None]

    @property
    def depth(self) -> int:
        """The number of loops that run."""
        return len(self._open)

    @property
    def is_recorded(self) -> bool:
        """Whether the function will need what it receives now."""
        return not self._open or self._open[-1].mark is not None

    @property
    def may_stop(self) -> bool:
        """Whether a restarted function would find its way to the current loop."""
        return all(loop.mark is not None for loop in self._open[:-1])

    @property
    def size(self) -> int:
        """Number of bytes of all marks."""
        return sum(mark.state.nbytes for mark in self.marks)

    def add(self, received: bytes) -> None:
        """Record what `comm` returns."""
        self.received.append(received)
        self._bytes += len(received)

    def begin(self, steps: TaskSteps, mark: Mark | None) -> None:
        """Enter a loop. Without a mark, a loop within its first step has no boundaries."""
        if self._open:
            outer = self._open[-1]
            outer.has_inner = True
            if outer.mark is not None and not outer.is_marked:
                self.marks.append(outer.mark)
                outer.is_marked = True
        self._open.append(_Open(weakref.ref(steps), len(self.received), len(self.marks), mark))

    def enter_again(self, steps: TaskSteps, place: int, received: int) -> None:
        """Enter a loop that runs again from the mark at `place`, after so many values were received."""
        if self._open:
            self._open[-1].has_inner = True
        mark = self.marks[place]
        self._open.append(_Open(weakref.ref(steps), received, place, mark, is_marked=True))

    def needs_mark(self) -> bool:
        """Tell whether the innermost loop needs a new mark before its next step. Stop recording if it never will."""
        loop, steps = self._open[-1], self.steps
        if loop.has_inner:
            return True
        if steps is not None and steps.may_be_left:
            return loop.mark is None or self._bytes > max(MOST_BYTES, loop.mark.state.nbytes)
        self._forget(loop)
        loop.mark = None
        return False

    def set_mark(self, mark: Mark) -> None:
        """Let the innermost loop run again from a later step. What lies before is no longer needed."""
        self._forget(self._open[-1])
        self._open[-1].mark = mark

    def end(self, mark: Mark) -> None:
        """Leave the innermost loop, and go on after its last step."""
        self._forget(self._open.pop())
        self.marks.append(mark)

    def leave(self) -> None:
        """Leave the innermost loop, and go on elsewhere."""
        loop = self._open.pop()
        if loop.mark is not None and not loop.is_marked:
            self.marks.append(loop.mark)

    def _forget(self, loop: _Open) -> None:
        del self.received[loop.first_received :]
        del self.marks[loop.first_mark :]
        loop.is_marked = False
        self._bytes = 0
