"""Where the engine calls a loop program, apart from its tasks. A graph has none of these hooks."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

from taskgraph.ids import Epoch, Rank, TaskId
from taskgraph.protocol.checkpoint_requests import Requests
from taskgraph.protocol.checkpoints import Manifest
from taskgraph.protocol.stopping import Locate, epoch_at
from taskgraph.protocol.summary import Summary
from taskgraph.record.activity import Watched

if TYPE_CHECKING:
    from mpi4py.MPI import Intracomm

Conclude = Callable[[Any, Callable[[list[Any]], Any]], Any]
"""Takes a value and a function on each rank. Returns what that function makes of all values, on one rank."""


class JoinedRanks(NamedTuple):
    """The ranks of a job, as one of them finds them.

    Attributes
    ----------
    communicator, local
        All ranks, and those of this host.
    directory, status_table
        The directory of the host, and the file of its `RankStatusTable`.
    """

    communicator: Intracomm
    local: Sequence[Rank]
    directory: Path
    status_table: Path


@dataclass(frozen=True, slots=True, kw_only=True)
class ProgramHooks:
    """The hooks of a program. The first five are called on each rank before the first epoch, in this order.

    Attributes
    ----------
    compare
        Gets the communicator of all ranks, to compare how they have started.
    other_ranks
        Only if the job resumes from a checkpoint with another number of tasks. It gets the manifest.
    resumes
        Only if the job resumes from a checkpoint. It gets the summaries of the tasks of this rank, and a `Conclude`.
    joined
        Only under a launcher.
    with_checkpoints
        Only if the job has checkpoints.
    locate
        Says where the job is at a boundary, for messages.
    steps_at
        Returns how many steps the outermost loop had done there, or None. Without it, `locate` has that number.
    watched
        Tells the sampler what the program does.
    """

    compare: Callable[[Intracomm], None] | None = None
    other_ranks: Callable[[Manifest], None] | None = None
    resumes: Callable[[Mapping[TaskId, Summary], Conclude], None] | None = None
    joined: Callable[[JoinedRanks], None] | None = None
    with_checkpoints: Callable[[Requests], None] | None = None
    locate: Locate = epoch_at
    steps_at: Callable[[Epoch], int | None] | None = None
    watched: Watched | None = None
