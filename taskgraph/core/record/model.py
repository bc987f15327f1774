"""The record of a run: how far it is, what each rank does, and what has happened.

A name that ends with ``at`` is a time in seconds since 1970. A step of a graph program is an epoch. Each text may come
from the program, or from a file that was edited: whoever shows it has to escape it.
"""

from __future__ import annotations

import dataclasses
from itertools import pairwise, takewhile
from typing import Literal, TypeAlias

from taskgraph.core.protocol.pulse import JobPosition
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import Host, Rank, TaskId

Kind: TypeAlias = Literal["tg.steps", "tg.run", "graph"]
State: TypeAlias = Literal["running", "finished", "stopped", "failed"]
Activity: TypeAlias = Literal["computing", "waiting", "saving", "recovering"]
EventKind: TypeAlias = Literal["failure", "relaunch", "resume", "move", "boundary", "checkpoint"]
TaskRanges: TypeAlias = tuple[tuple[TaskId, TaskId], ...]
"""Tasks, as the arguments of `range`: ``((0, 4), (8, 9))`` is 0 to 3, and 8."""

RECENT_S = 30.0
"""What counts as recent, in seconds."""


@dataclass(frozen=True, slots=True)
class Times:
    """Seconds by what they were spent on.

    Attributes
    ----------
    samples
        How often the rank was looked at in this time. It tells how exact the shares are.
    """

    computing_s: float = 0.0
    waiting_s: float = 0.0
    saving_s: float = 0.0
    lost_s: float = 0.0
    samples: float = 0.0

    @property
    def total_s(self) -> float:
        """The sum of all four."""
        return self.computing_s + self.waiting_s + self.saving_s + self.lost_s

    def share(self, seconds: float) -> float:
        """Return `seconds` as a fraction of the total, from 0 to 1."""
        return seconds / self.total_s if self.total_s > 0 else 0.0

    def __add__(self, other: Times) -> Times:
        return Times(
            self.computing_s + other.computing_s,
            self.waiting_s + other.waiting_s,
            self.saving_s + other.saving_s,
            self.lost_s + other.lost_s,
            self.samples + other.samples,
        )

    def __mul__(self, by: float) -> Times:
        return Times(
            self.computing_s * by, self.waiting_s * by, self.saving_s * by, self.lost_s * by, self.samples * by
        )


@dataclass(frozen=True, slots=True, kw_only=True)
class RankRecord:
    """One rank. After a relaunch, the rank with the same number continues it.

    Attributes
    ----------
    is_live
        False for a rank that is lost, or that the last launch does not have.
    tasks, backups
        The tasks that it runs, and those that it keeps copies of.
    memory_bytes
        Its resident memory.
    seen_at
        When it has last told the following. 0: never.
    activity, waits_for, line
        What it did then; for what it waited, such as ``"task 3"`` or ``"allreduce"``; and in which line of the
        program, such as ``"heat.py:41"``. The last two are empty if they are not known.
    sampled, recent
        Its time in the whole run, and in about the last `RECENT_S` seconds. Here only recoveries are lost time, and
        steps that run again are not: see `Record.time_of`.
    """

    rank: Rank
    host: Host
    is_live: bool = True
    tasks: TaskRanges = ()
    backups: TaskRanges = ()
    memory_bytes: int = 0
    seen_at: float = 0.0
    activity: Activity = "computing"
    waits_for: str = ""
    line: str = ""
    sampled: Times = Times()
    recent: Times = Times()

    @property
    def num_tasks(self) -> int:
        """The number of tasks that it runs."""
        return sum(stop - start for start, stop in self.tasks)


@dataclass(frozen=True, slots=True)
class Point:
    """The number of steps that the job had done at some time, in all its loops. It falls where steps run again."""

    at: float
    steps: int


@dataclass(frozen=True, slots=True, kw_only=True)
class Event:
    """Something that has happened to a run.

    Attributes
    ----------
    kind
        A ``"failure"`` was survived, in place or by a new launch. A ``"relaunch"`` is one without a failure, for more
        processes. A ``"resume"`` is a start from a checkpoint. In a ``"move"`` tasks went to other ranks.
    at, step
        When it was over, and the step with which the job went on.
    cost_s
        How long the job stood still. A checkpoint is written while the job goes on: how long that took.
    nbytes
        The size of a checkpoint.
    ranks
        The ranks that were lost, or the first of them.
    text
        What happened, in the words of the user.
    details
        Names and values for those who know the protocol, such as the generation and the times of its phases.
    where
        Only in nested loops: `step` with the names of the loops, such as ``"epoch 1, batch 4"``.
    """

    kind: EventKind
    at: float
    step: int
    cost_s: float = 0.0
    nbytes: int = 0
    ranks: tuple[Rank, ...] = ()
    text: str = ""
    details: tuple[tuple[str, str], ...] = ()
    where: str = ""


@dataclass(frozen=True, slots=True)
class Variable:
    """A part of the saved state: its name in the program, and its size in all the tasks that have it."""

    name: str
    nbytes: int
    num_tasks: int = 1


@dataclass(frozen=True, slots=True)
class TaskTime:
    """How long the processors of a graph's task have recently taken in an epoch, and on which rank."""

    task: TaskId
    rank: Rank
    seconds: float


@dataclasses.dataclass(frozen=True, slots=True, order=True)
class Channel:
    """An edge of the graph of a graph program. A negative end is no task, but the hub of a group's collectives."""

    source: TaskId
    destination: TaskId
    tag: str


class CurvePoint(NamedTuple):
    """The mean of `weight` values that were logged in an epoch. It is text, since JSON has no NaN and no infinity."""

    epoch: int
    mean: str
    weight: int

    @property
    def value(self) -> float:
        """The mean as a number."""
        return float(self.mean)


@dataclass(frozen=True, slots=True)
class Curve:
    """Some of the values that were logged under a name, the oldest first."""

    name: str
    points: tuple[CurvePoint, ...]

    def __post_init__(self) -> None:
        if not [point.value for point in self.points]:  # also refuses a mean that is no number
            raise ValueError(f"the curve {self.name!r} has no points")

    @property
    def newest(self) -> CurvePoint:
        """The last point."""
        return self.points[-1]


@dataclass(frozen=True, slots=True)
class Carried:
    """What it takes to go on with a record: who has written it, and the totals of the runs before that one."""

    run: str = ""
    attempt: str = ""
    lost_s: float = 0.0
    failures: int = 0


@dataclass(frozen=True, slots=True, kw_only=True)
class Record:
    """A run, with the runs that it has resumed from. `taskgraph.core.record.bounds` keeps its size flat.

    Attributes
    ----------
    name, id
        The name of the job, and an id that stays the same across relaunches and resumes.
    command
        The command line of the program.
    state, ending
        Whether the run is over, and the message that it has ended with. One that was killed stays ``"running"``.
    began_at, written_at
        When the first run began, and when the record was made.
    running_s, lost_s
        For how long the job has run, without the pauses before its resumes, and how much of that failures have cost.
    checkpoint
        The place of its checkpoints, or an empty string.
    snapshot_at, checkpoint_at
        When the state was last saved in memory, and when the last checkpoint was complete. None: never.
    checkpoint_failure
        When and why a checkpoint was given up, unless a later one is complete.
    failures, boundaries, checkpoints
        How many there were. `events` may have fewer.
    history, events
        The oldest first. `events` has the costliest boundaries of each stretch of time; of a graph program, which may
        have one in each epoch, only the long ones.
    ranks
        By their numbers.
    variables
        The largest ones, the largest first.
    channels
        Those of the epochs that were sampled, among the first `taskgraph.core.record.bounds.GRAPH_TASKS` tasks.
    task_times
        Of the slowest tasks of a graph, the slowest first.
    curves
        What the program has logged, under its first names.
    gaps
        Why the job is not protected.
    """

    name: str
    id: str
    kind: Kind
    command: str = ""
    state: State = "running"
    ending: str = ""
    began_at: float
    written_at: float
    running_s: float = 0.0
    lost_s: float = 0.0
    position: JobPosition
    num_tasks: int
    checkpoint: str = ""
    snapshot_at: float | None = None
    checkpoint_at: float | None = None
    checkpoint_failure: Event | None = None
    failures: int = 0
    boundaries: int = 0
    checkpoints: int = 0
    history: tuple[Point, ...] = ()
    events: tuple[Event, ...] = ()
    ranks: tuple[RankRecord, ...] = ()
    variables: tuple[Variable, ...] = ()
    channels: tuple[Channel, ...] = ()
    task_times: tuple[TaskTime, ...] = ()
    curves: tuple[Curve, ...] = ()
    gaps: tuple[str, ...] = ()
    carried: Carried = Carried()

    @property
    def live(self) -> list[RankRecord]:
        """The ranks that are not lost."""
        return [rank for rank in self.ranks if rank.is_live]

    @property
    def speed(self) -> float | None:
        """The recent steps per second, since the last interruption. None: not known yet."""
        since = max((one.at for one in self.events if one.kind not in ("boundary", "checkpoint")), default=0.0)
        points = [point for point in self.history if point.at >= since]
        changes = [after for before, after in pairwise(points) if after.steps != before.steps]
        if len(changes) < 2:
            return None
        last = changes[-1]  # from one change to another: a step may take longer than what counts as recent
        first = next((point for point in changes[:-1] if point.at >= last.at - RECENT_S), changes[-2])
        return (last.steps - first.steps) / (last.at - first.at) if last.steps > first.steps else None

    @property
    def still_s(self) -> float:
        """For how long the job has made no step."""
        same = takewhile(lambda point: point.steps == self.history[-1].steps, reversed(self.history))
        return self.written_at - min((point.at for point in same), default=self.written_at)

    @property
    def left_s(self) -> float | None:
        """The time until the current loop ends, at the recent speed. None: not known."""
        speed, total = self.speed, self.position.total
        if speed is None or total is None:
            return None
        return max((total - self.position.done) / speed - min(self.still_s, 1 / speed), 0.0)

    @property
    def time(self) -> Times:
        """Where the time of the job went: the mean of the ranks that run tasks. Its total is `running_s`."""
        return self._spread(sum((rank.sampled for rank in self.ranks if rank.tasks), Times()))

    def time_of(self, rank: RankRecord) -> Times:
        """Return where the time of a rank went. All have lost the same time; the rest is divided by its samples."""
        return self._spread(rank.sampled)

    def _spread(self, sampled: Times) -> Times:
        lost_s = min(self.lost_s, self.running_s)
        known_s = sampled.total_s - sampled.lost_s
        by = (self.running_s - lost_s) / known_s if known_s > 0 else 0.0
        return Times(sampled.computing_s * by, sampled.waiting_s * by, sampled.saving_s * by, lost_s, sampled.samples)
