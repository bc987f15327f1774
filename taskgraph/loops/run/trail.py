"""The replay log (*trail*): what a restarted function needs to reach the step at which its snapshot was taken.

The function runs again from its beginning. The log has two parts: the values that `comm` returned, and a *mark* for
each loop that the function enters on the way. A mark is a saved state of the loop. There are two cases:

- A loop that had finished is skipped. Its mark has the final state, and the program continues after the loop.
- A loop that encloses the current one, or that was left by a jump such as a return or an exception, cannot be skipped.
  Its mark has the state before a recent step, and the steps from there on run again.

Outside loops, and in the steps that run again, `comm` returns the logged values.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import TYPE_CHECKING

from taskgraph.data_classes import dataclass
from taskgraph.loops.resume.marks import Mark

if TYPE_CHECKING:
    from taskgraph.loops.run.steps import TaskSteps

MOST_BYTES = 16 << 20
"""When the steps since a loop's mark have received more bytes than this, a new mark lets the log be truncated."""


@dataclass(slots=True)
class _Open:
    """A running loop.

    Attributes
    ----------
    steps
        The loop's iterator. The reference is weak, because deleting the iterator signals that the loop was left.
    first_received, first_mark
        The lengths of `Trail.received` and `Trail.marks` when the loop began.
    mark
        The state from which the loop could be replayed. If None, it cannot be, and its received values are not logged.
    is_marked
        Whether `mark` has been added to `Trail.marks`, because a nested loop has begun.
    has_inner
        Whether the loop contains nested loops over ``comm.steps``.
    """

    steps: weakref.ref[TaskSteps]
    first_received: int
    first_mark: int
    mark: Mark | None
    is_marked: bool = False
    has_inner: bool = False


class Trail:
    """The replay log of one task, and the stack of its running loops.

    Parameters
    ----------
    received, marks
        The log from the snapshot that the function restarts from.

    Attributes
    ----------
    received
        The pickled values that `comm` has returned.
    marks
        The marks of the loops that a replay passes, in the order in which it enters them.
    """

    def __init__(self, received: Iterable[bytes], marks: Iterable[Mark]) -> None:
        self.received = list(received)
        self.marks = list(marks)
        self._open: list[_Open] = []
        self._bytes = 0

    @property
    def steps(self) -> TaskSteps | None:
        """The innermost running loop, or None."""
        return self._open[-1].steps() if self._open else None

    @property
    def all_steps(self) -> list[TaskSteps]:
        """All running loops, the outermost first."""
        return [steps for loop in self._open if (steps := loop.steps()) is not None]

    @property
    def depth(self) -> int:
        """The number of running loops."""
        return len(self._open)

    @property
    def is_recorded(self) -> bool:
        """Whether values received at this point must be logged, because a replay would run this code again."""
        return not self._open or self._open[-1].mark is not None

    @property
    def may_stop(self) -> bool:
        """Whether a snapshot is possible here: a replay can reach this loop only if each enclosing loop has a mark."""
        return all(loop.mark is not None for loop in self._open[:-1])

    @property
    def size(self) -> int:
        """The total size of the states in all marks, in bytes."""
        return sum(mark.state.nbytes for mark in self.marks)

    def add(self, received: bytes) -> None:
        """Record what `comm` returns."""
        self.received.append(received)
        self._bytes += len(received)

    def begin(self, steps: TaskSteps, mark: Mark | None) -> None:
        """Enter a loop. If `mark` is None, a loop nested in its first step cannot stop for a boundary."""
        if self._open:
            outer = self._open[-1]
            outer.has_inner = True
            if outer.mark is not None and not outer.is_marked:
                self.marks.append(outer.mark)
                outer.is_marked = True
        self._open.append(_Open(weakref.ref(steps), len(self.received), len(self.marks), mark))

    def enter_again(self, steps: TaskSteps, place: int, received: int) -> None:
        """Enter a loop that is replayed from mark number `place`. `received` logged values precede the loop."""
        if self._open:
            self._open[-1].has_inner = True
        mark = self.marks[place]
        self._open.append(_Open(weakref.ref(steps), received, place, mark, is_marked=True))

    def needs_mark(self) -> bool:
        """Return whether the innermost loop needs a new mark before its next step.

        If the loop has no nested loops and can only end normally, a replay never runs its steps. In that case, also
        discard its mark and stop logging its values.
        """
        loop, steps = self._open[-1], self.steps
        if loop.has_inner:
            return True
        if steps is not None and steps.may_be_left:
            return loop.mark is None or self._bytes > max(MOST_BYTES, loop.mark.state.nbytes)
        self._forget(loop)
        loop.mark = None
        return False

    def set_mark(self, mark: Mark) -> None:
        """Give the innermost loop a newer mark, and discard what was logged inside the loop so far."""
        self._forget(self._open[-1])
        self._open[-1].mark = mark

    def end(self, mark: Mark) -> None:
        """Leave the innermost loop normally. Its final `mark` replaces all that was logged inside it."""
        self._forget(self._open.pop())
        self.marks.append(mark)

    def leave(self) -> None:
        """Leave the innermost loop by a jump. Keep its mark and logged values, so that a replay repeats the jump."""
        loop = self._open.pop()
        if loop.mark is not None and not loop.is_marked:
            self.marks.append(loop.mark)

    def _forget(self, loop: _Open) -> None:
        del self.received[loop.first_received :]
        del self.marks[loop.first_mark :]
        loop.is_marked = False
        self._bytes = 0
