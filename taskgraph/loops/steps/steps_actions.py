"""What goes into the state machine of `taskgraph.steps`, and what comes out: observations, the vote, and actions."""

from __future__ import annotations

import math
from collections.abc import Sequence
from enum import IntEnum
from typing import TypeAlias

from taskgraph.data_classes import NamedTuple, dataclass


class Heard(IntEnum):
    """What has become of a signal that the program handles by itself. The highest value of all ranks counts."""

    NOTHING = 0
    WAITING = 1
    """The program's handler waits for one more boundary."""
    HANDLED = 2
    """The handler could not wait, so the state may already show its effect."""


class StepsVote(NamedTuple):
    """What a rank brings to a meeting. Each rank gets back the *tally*: the maximum of each field over all ranks.

    The defaults are the lowest values, so a rank sets only the fields that the meeting is about. A flag of the tally
    is true if that of any rank is. That is why some flags are objections, such as `is_early`.

    Attributes
    ----------
    has_new_gaps
        The rank has found unprotected state that the others do not know of.
    nbytes
        The size of its state, at the start of a loop.
    took_s
        How long the steps since the last meeting have taken.
    needs_boundary, is_early
        A checkpoint, a stop or the end of a loop needs a boundary; an optional boundary would cost too much now.
    heard, is_paused
        What has become of a signal; a handler of the program has run, and its effect must not be saved.
    saves_inner
        The loops within the next step are to be saved.
    has_failed, lacks_memory
        The rank could not take its state; the memory for its snapshot is still being allocated.
    has_calls
        Calls of ``on_commit`` wait for a boundary.
    clock
        The time by which it orders the records of its files.
    stale
        Minus the number of the rank if it has stale values to report, so that the maximum finds the first such rank.
    """

    has_new_gaps: bool = False
    nbytes: int = 0
    took_s: float = 0.0
    needs_boundary: bool = False
    is_early: bool = False
    heard: Heard = Heard.NOTHING
    is_paused: bool = False
    saves_inner: bool = False
    has_failed: bool = False
    lacks_memory: bool = False
    has_calls: bool = False
    clock: int = 0
    stale: float = -math.inf

    @classmethod
    def from_numbers(cls, numbers: Sequence[float]) -> StepsVote:
        """Return the vote whose fields have travelled as floats."""
        return cls._make(type(default)(number) for default, number in zip(cls(), numbers, strict=True))


class NextStep(NamedTuple):
    """The step that comes next. It is the same on all ranks.

    Attributes
    ----------
    number
        Its number in the outermost loop.
    is_outermost
        Whether the loop that comes to it lies within no other loop.
    is_wanted_by_check
        Whether ``taskgraph check`` wants a checkpoint before it. None if this run is not part of a check.
    """

    number: int
    is_outermost: bool = True
    is_wanted_by_check: bool | None = None


class LocalView(NamedTuple):
    """What one rank knows before a meeting. Ranks may differ in each field.

    Attributes
    ----------
    now
        The time in seconds, by a monotonic clock.
    is_asked
        The engine asks for a boundary, because a checkpoint is due or the job was told to stop.
    awaits_memory
        The memory for the next snapshot is still being allocated.
    heard, is_paused
        As in `StepsVote`.
    has_left
        The program has left a loop after one of its handlers has run.
    """

    now: float
    is_asked: bool = False
    awaits_memory: bool = False
    heard: Heard = Heard.NOTHING
    is_paused: bool = False
    has_left: bool = False


@dataclass(frozen=True, slots=True)
class Meet:
    """Wait for all ranks, and report the tally to `StepsMember.met`. All of them must name the same place."""

    place: str
    vote: StepsVote


@dataclass(frozen=True, slots=True)
class ShareGaps:
    """Exchange what is not protected with all ranks. With `may_raise`, a strict job ends with an error."""

    may_raise: bool = True


@dataclass(frozen=True, slots=True)
class TakeState:
    """Take the state of the innermost loop, and report to `StepsMember.state_taken`."""


@dataclass(frozen=True, slots=True)
class ReportUnsaved:
    """Record why the state could not be taken as a gap in the protection."""


@dataclass(frozen=True, slots=True)
class CommitBoundary:
    """Make the state that was taken a boundary, and report to `StepsMember.committed`.

    Attributes
    ----------
    clock
        The latest clock of all ranks, at which the journal of files begins a new segment.
    is_written
        The boundary also becomes a checkpoint.
    defers_stop
        A job that was told to stop continues after that checkpoint, so that the program's handler can run.
    is_repeated
        A second boundary follows at once.
    is_end
        The loop has ended, so no step follows.
    is_current
        No rank makes a call of ``on_commit``, so the state is afterwards still the one that was taken.
    """

    clock: int
    is_written: bool
    defers_stop: bool
    is_repeated: bool
    is_end: bool
    is_current: bool


@dataclass(frozen=True, slots=True)
class MeasureCost:
    """Report the time since `TakeState` to `StepsMember.cost_measured`."""


@dataclass(frozen=True, slots=True)
class DeliverSignal:
    """Call the program's handler of a signal if one waits, and pause the boundaries."""


@dataclass(frozen=True, slots=True)
class Say:
    """Print a line for the user."""

    text: str


@dataclass(frozen=True, slots=True)
class ReportStale:
    """Name the values that the code before the loop has made differently than in the first run."""


@dataclass(frozen=True, slots=True)
class AbandonResume:
    """Leave the files for the next launch. If all ranks have refused to resume, also put back what they removed."""

    is_refused: bool


@dataclass(frozen=True, slots=True)
class EndCheck:
    """Write the record for ``taskgraph check``, and end the process."""


@dataclass(frozen=True, slots=True)
class StopJob:
    """Stop the job with a checkpoint of its last boundary. With `waits`, first wait for the other ranks to end too."""

    waits: bool


@dataclass(frozen=True, slots=True)
class FailJob:
    """End the job with the status of the program. `is_resuming`: it had not reached the saved step."""

    status: int
    is_resuming: bool


@dataclass(frozen=True, slots=True)
class Refuse:
    """End the job with an error, although the program has reported none."""

    why: str


@dataclass(frozen=True, slots=True)
class FlushFiles:
    """Complete the program's files for the last boundary."""


@dataclass(frozen=True, slots=True)
class Finish:
    """Take the last boundary, which marks the job as finished."""


BoundaryAction: TypeAlias = TakeState | ReportUnsaved | CommitBoundary | MeasureCost
ExitAction: TypeAlias = AbandonResume | EndCheck | StopJob | FailJob | Refuse | FlushFiles | Finish
StepsAction: TypeAlias = Meet | ShareGaps | DeliverSignal | Say | ReportStale | BoundaryAction | ExitAction
