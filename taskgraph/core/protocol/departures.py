"""Detect that one rank has left a loop over `taskgraph.steps` early, and that another will not leave in the same step.

Such a mismatch would hang the job. A rank sends no message when it leaves a loop, and may then wait forever in one of
the program's collectives. A timeout cannot detect the mistake, because being slow is legitimate: rank 0 may write a
file for an hour before it reaches the same ``break``. The keepers therefore compare the counters and stacks of the
other ranks with the *departure*, the record of where the first rank left.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.blocking_calls import may_block
from taskgraph.core.protocol.stacks import Frame
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Rank

RULE = "all ranks must make the same number of steps in each loop over tg.steps"
BY_EXCEPTION = -1
"""The value of `Counters.last_exit` if the rank left the loop because of an exception."""


class Counters(NamedTuple):
    """The counters that a rank exposes in shared memory to its keeper, and to the other ranks of its host.

    Attributes
    ----------
    steps, meetings
        How many steps and meetings the rank has begun, in all loops together.
    left
        How many loops the rank has left early. The following fields describe the most recent of these departures.
    left_after
        The value of `steps` when the rank left.
    function, line
        The function (see `function_id`) and the line at which the rank left.
    last_exit
        The last line of the loop from which control can still reach a ``break`` or ``return``; or `BY_EXCEPTION`.
    """

    steps: int
    meetings: int
    left: int
    left_after: int
    function: int
    line: int
    last_exit: int


def function_id(file: str, name: str) -> int:
    """Return a number that identifies a function.

    The number is the same whether `file` and `name` come from a code object or from a stack that `faulthandler` has
    printed, in which non-ASCII characters are escaped.
    """
    return zlib.crc32(f"{file}:{name}".encode("ascii", "backslashreplace"))


class Departure(NamedTuple):
    """The record that `rank` has left a loop early, with the rank's counters in `at`."""

    rank: Rank
    at: Counters

    @classmethod
    def last_of(cls, ranks: Mapping[Rank, Counters]) -> Departure:
        """Return the newest departure among `ranks`. It belongs to the first of the ranks that left the most loops."""
        return cls(*max(ranks.items(), key=lambda one: one[1].left))

    def encode(self) -> bytes:
        """Return the value of the etcd key ``departure``."""
        return typed_json.dumps(self)

    @classmethod
    def decode(cls, value: bytes) -> Departure:
        """Decode the value of the etcd key ``departure``."""
        return typed_json.loads(cls, value)

    @property
    def is_by_exception(self) -> bool:
        """Whether the rank left because of an exception, which may merely be the result of another rank's death."""
        return self.at.last_exit == BY_EXCEPTION

    def is_passed_by(self, one: Counters) -> bool:
        """Return whether the rank with the counters `one` has stayed in the loop, and begun a later step or meeting."""
        return one.left < self.at.left and (one.steps > self.at.left_after or one.meetings > self.at.meetings)

    def is_in_step_of(self, one: Counters) -> bool:
        """Return whether the rank with the counters `one` is still in the step in which the departure happened."""
        return one.left < self.at.left and one.steps == self.at.left_after

    def is_missed_at(self, stack: Sequence[Frame], source: Callable[[str, int], str]) -> bool:
        """Return whether another rank, which is still in the step of the departure, will not leave in that step.

        This is the case if the other rank is already past every ``break`` and ``return``, or if it has passed the line
        of the departure and is waiting for a message.

        Parameters
        ----------
        stack
            The stack of the other rank, the innermost frame last.
        source
            Returns the text of a source line, given the file and the line number.
        """
        lines = [frame.line for frame in stack if function_id(frame.file, frame.name) == self.at.function]
        if not lines:
            return False
        waits = may_block(source(stack[-1].file, stack[-1].line))
        if self.is_by_exception:  # the same line counts too: the other rank may wait in the call that raised
            return waits and min(lines) >= self.at.line
        return min(lines) > self.at.last_exit or (waits and min(lines) > self.at.line)

    def describe(self, other: Rank, does: str) -> str:
        """Return the error message that ends the job. `does` says what the rank `other` does instead of leaving."""
        how = f"in line {self.at.line}{' by an exception' if self.is_by_exception else ''}"
        return f"rank {self.rank} left a loop after {self.at.left_after} steps {how}, but rank {other} {does}: {RULE}"
