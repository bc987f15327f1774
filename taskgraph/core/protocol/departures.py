"""Tell that a rank has left a loop over `taskgraph.steps`, and that another one will not leave it in the same step.

A rank that leaves a loop does not communicate, and may then wait in a collective of the program for ever. To be slow is
no mistake: rank 0 may write a file for an hour before the same ``break``.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from taskgraph.core.protocol import typed_json
from taskgraph.core.protocol.blocking_calls import may_block
from taskgraph.core.protocol.stacks import Frame
from taskgraph.ids import Rank

RULE = "all ranks must make the same number of steps in each loop over tg.steps"
BY_EXCEPTION = -1


class Counters(NamedTuple):
    """What a rank shows to its keeper, and to the other ranks of its host.

    Attributes
    ----------
    steps, meetings
        How many it has begun, in all loops.
    left
        How many loops it has left early. The other fields describe the last of them.
    left_after
        Its `steps` at that time.
    function, line
        Where it has left: see `function_id`.
    last_exit
        The last line of the loop from which a way leads to ``break`` or ``return``; or `BY_EXCEPTION`.
    """

    steps: int
    meetings: int
    left: int
    left_after: int
    function: int
    line: int
    last_exit: int


def function_id(file: str, name: str) -> int:
    """Return a number for a function. Its code and a stack that `faulthandler` prints give the same."""
    return zlib.crc32(f"{file}:{name}".encode("ascii", "backslashreplace"))


class Departure(NamedTuple):
    """A rank has left a loop early."""

    rank: Rank
    at: Counters

    @classmethod
    def last_of(cls, ranks: Mapping[Rank, Counters]) -> Departure:
        """Return that of the first rank among those that have left the most loops."""
        return cls(*max(ranks.items(), key=lambda one: one[1].left))

    def encode(self) -> bytes:
        """Return the value of its key."""
        return typed_json.dumps(self)

    @classmethod
    def decode(cls, value: bytes) -> Departure:
        """Decode the value of its key."""
        return typed_json.loads(cls, value)

    @property
    def is_by_exception(self) -> bool:
        """Whether it may only follow from the death of another rank."""
        return self.at.last_exit == BY_EXCEPTION

    def is_passed_by(self, one: Counters) -> bool:
        """Return whether a rank has begun a further step or meeting in this loop."""
        return one.left < self.at.left and (one.steps > self.at.left_after or one.meetings > self.at.meetings)

    def is_in_step_of(self, one: Counters) -> bool:
        """Return whether a rank is still in the step in which this one has left."""
        return one.left < self.at.left and one.steps == self.at.left_after

    def is_missed_at(self, stack: Sequence[Frame], source: Callable[[str, int], str]) -> bool:
        """Return whether a rank that is in the same step will not leave the loop there.

        Either it is behind each ``break``, or it has passed the line of this departure and waits for a message.

        Parameters
        ----------
        stack
            Where it is, the innermost frame last.
        source
            Returns a line of a file.
        """
        lines = [frame.line for frame in stack if function_id(frame.file, frame.name) == self.at.function]
        if not lines:
            return False
        waits = may_block(source(stack[-1].file, stack[-1].line))
        if self.is_by_exception:  # both may be within the same call
            return waits and min(lines) >= self.at.line
        return min(lines) > self.at.last_exit or (waits and min(lines) > self.at.line)

    def describe(self, other: Rank, does: str) -> str:
        """Return the error that ends the job."""
        how = f"in line {self.at.line}{' by an exception' * self.is_by_exception}"
        return f"rank {self.rank} left a loop after {self.at.left_after} steps {how}, but rank {other} {does}: {RULE}"
