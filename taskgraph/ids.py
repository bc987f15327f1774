"""Types for ranks, tasks, hosts, epochs and channels, so that a signature shows which number it takes."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Sequence
from functools import cached_property
from typing import Any, Literal, TypeAlias

from taskgraph.data_classes import NamedTuple, dataclass

Rank: TypeAlias = int
"""Number of an MPI process in the job, 0..N-1."""

TaskId: TypeAlias = int
"""Logical unit of work, 0..T-1."""

Host: TypeAlias = str
"""Name of the machine that a rank runs on, or of a part of it (`Config.ranks_per_host`)."""

Epoch: TypeAlias = int
"""Number of an iteration, from 0. Boundary ``e`` is the moment before epoch ``e``."""

Generation: TypeAlias = int
"""Counts how often tasks were given to ranks: 0 at the start, one more after each failure."""

Tag: TypeAlias = "str | int | tuple[Tag, ...]"
"""The user's name of a channel between two tasks."""


class DelayedTag(NamedTuple):
    """Stands for the tag in the id of a channel with a delay. Channels that differ in their delays are different."""

    tag: Tag
    delay: int
    mark: Any = None
    """No tag of a user contains None, so none equals this tuple."""

    def __repr__(self) -> str:
        return f"{self.tag!r} with delay={self.delay}"


def plain_tag(tag: Tag) -> Tag:
    """Return a tag as the user has given it."""
    return tag.tag if isinstance(tag, DelayedTag) else tag


def delay_of(channel: ChannelId | CollectiveId) -> int:
    """Return the number of epochs after which a channel delivers a value."""
    return channel.tag.delay if isinstance(channel.tag, DelayedTag) else 0


class ChannelId(NamedTuple):
    """A channel between two tasks. It carries exactly one value per epoch."""

    source: TaskId
    destination: TaskId
    tag: Tag

    def __str__(self) -> str:
        return f"{self.source} -> {self.destination} {self.tag!r}"


class Group(tuple[TaskId, ...]):
    """The ascending ids of some tasks. Each of these looks it up, so neither that nor its hash may take long."""

    @cached_property
    def _hash(self) -> int:
        return super().__hash__()

    def __hash__(self) -> int:
        return self._hash

    def __contains__(self, task: Any) -> bool:
        at = bisect_left(self, task)
        return at < len(self) and self[at] == task


class Pattern(NamedTuple):
    """What a kind of collective does.

    Attributes
    ----------
    puts, gets
        Who puts a value, and who gets a result: each task of the group, or only the root.
    joins
        How the values of several tasks become one: by an operation, into a list, or not at all.
    divides
        Whether a value has an item for each task of the group, which only that task gets.
    runs_as
        Its implementation: `tree_collective` or `exchange` in `taskgraph._native.collectives`. ``"local"`` is a tree
        of the tasks of each process.
    is_update
        Whether it only makes tasks meet for an update of replicated state (`taskgraph.core.tasks.replicated`).
    """

    puts: Literal["group", "root"]
    gets: Literal["group", "root"]
    joins: Literal["op", "list", None]
    divides: bool = False
    runs_as: Literal["tree", "mail", "local"] = "tree"
    is_update: bool = False


COLLECTIVES = {
    "allreduce": Pattern("group", "group", "op"),
    "reduce": Pattern("group", "root", "op"),
    "reduce_scatter": Pattern("group", "group", "op", divides=True),
    "allgather": Pattern("group", "group", "list"),
    "gather": Pattern("group", "root", "list"),
    "broadcast": Pattern("root", "group", None),
    "scatter": Pattern("root", "group", None, divides=True, runs_as="mail"),
    "exchange": Pattern("group", "group", None, runs_as="mail"),
    "joint update": Pattern("group", "group", "op", is_update=True),
    "local update": Pattern("group", "group", "op", runs_as="local", is_update=True),
}
"""The collectives, by the name of their method of `Context`. No other code tests these names."""


class CollectiveId(NamedTuple):
    """A collective channel. All tasks that take part compose the same one.

    Attributes
    ----------
    kind
        Its name in `COLLECTIVES`.
    group
        Its tasks, ascending: a range if they have no gap, and otherwise a `Group`.
    root
        The one task that gives the value, or gets the result; None if all do. It need not belong to the group.
    op
        The name of the operation; empty if there is none.
    """

    kind: str
    tag: Tag
    group: Sequence[TaskId]
    root: TaskId | None = None
    op: str = ""

    @property
    def pattern(self) -> Pattern:
        """What it does."""
        return COLLECTIVES[self.kind]

    @property
    def sources(self) -> Sequence[TaskId]:
        """The tasks that give a value."""
        return (self.root,) if self.root is not None and self.pattern.puts == "root" else self.group

    @property
    def receivers(self) -> Sequence[TaskId]:
        """The tasks that get the result."""
        return (self.root,) if self.root is not None and self.pattern.gets == "root" else self.group

    def __str__(self) -> str:
        if self.pattern.is_update:
            return f"{self.kind} {self.tag}"
        root = "" if self.root is None else f", root {self.root}"
        return f"{self.kind} {self.tag!r} ({self.op and f'{self.op}, '}{tasks_as_text(self.group)}{root})"


class ReplicatedId(NamedTuple):
    """A replicated object: its name, and the tasks that have it."""

    name: str
    group: Sequence[TaskId]

    def __str__(self) -> str:
        return f"{self.name!r} of {tasks_as_text(self.group)}"


def tasks_as_text(tasks: Sequence[TaskId]) -> str:
    """Name some tasks, which are ascending, in a few words."""
    if len(tasks) == 1:
        return f"task {tasks[0]}"
    if tasks[-1] - tasks[0] + 1 == len(tasks):
        return f"tasks {tasks[0]} to {tasks[-1]}"
    return f"tasks {', '.join(map(str, tasks if len(tasks) <= 8 else (*tasks[:6], '...', tasks[-1])))}"


@dataclass(frozen=True, slots=True, kw_only=True)
class SidecarId:
    """Identifies a sidecar or a keeper.

    Attributes
    ----------
    attempt_id
        The id of the attempt that it belongs to.
    host
        Host that it runs on.
    rank
        Rank that the sidecar belongs to; None for a keeper.
    """

    attempt_id: str
    host: Host
    rank: Rank | None = None

    def __str__(self) -> str:
        return f"the keeper of host {self.host}" if self.rank is None else f"the sidecar of rank {self.rank}"
