"""Types for ranks, tasks, hosts, epochs and channels, so that a signature shows which number it takes."""

from __future__ import annotations

from dataclasses import dataclass
from typing import NamedTuple, TypeAlias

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


class ChannelId(NamedTuple):
    """A channel between two tasks. It carries exactly one value per epoch."""

    source: TaskId
    destination: TaskId
    tag: Tag

    def __str__(self) -> str:
        return f"{self.source} -> {self.destination} {self.tag!r}"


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
