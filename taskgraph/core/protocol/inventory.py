"""What a host holds after a failure: the ids of its snapshots, and the newest commit that it received."""

from __future__ import annotations

import json
from dataclasses import dataclass
from typing import NamedTuple

from taskgraph.ids import Epoch, Generation, Host, TaskId

NO_END = -1
"""The value of a status field when no end of the job was requested."""


class SnapshotId(NamedTuple):
    """The identity of a complete snapshot, without its content.

    Attributes
    ----------
    task, boundary
        The task and boundary that the snapshot is of.
    generation
        The generation that wrote it. A copy keeps the generation of the original.
    exit_status
        The status with which the task requested the end of the job at this boundary, or `NO_END`.
    """

    task: TaskId
    boundary: Epoch
    generation: Generation
    exit_status: int = NO_END


class SnapshotRange(NamedTuple):
    """The complete snapshots of neighboring tasks that do not differ otherwise.

    Attributes
    ----------
    tasks
        The tasks.
    boundary, generation, exit_status
        As in `SnapshotId`.
    calls_done
        The calls that wait in a snapshot for a commit are numbered; those below this number have been made since.
    """

    tasks: range
    boundary: Epoch
    generation: Generation
    exit_status: int = NO_END
    calls_done: int = 0


class CommitPoint(NamedTuple):
    """The newest commit that a host received. It lies in shared memory, so that it outlives the rank.

    Attributes
    ----------
    generation
        The generation of the commit; -1: none was received.
    safe, committed_called
        The boundary that was safe, and the one up to which ``committed`` had been called for every task.
    end_boundary, exit_status
        The boundary at which the job ends, and its status, once they are decided; -1 before.
    """

    generation: Generation = -1
    safe: Epoch = -1
    committed_called: Epoch = -1
    end_boundary: Epoch = -1
    exit_status: int = NO_END


NO_COMMIT = CommitPoint()


@dataclass(frozen=True, slots=True)
class HostInventory:
    """What a host publishes after its floor was raised. From then on it does not change.

    Attributes
    ----------
    entered
        The newest epoch that a rank of the host has entered. Without a lookahead, all before it are committed.
    """

    host: Host
    snapshots: tuple[SnapshotRange, ...]
    commit_point: CommitPoint = NO_COMMIT
    entered: Epoch = -1

    def encode(self) -> bytes:
        """Return the value of a key ``|holds/<g>/<host>``."""
        # By column, which is shorter and faster than a list for each range.
        rows = [(found.tasks.start, len(found.tasks), *found[1:]) for found in self.snapshots]
        columns = list(zip(*rows, strict=True))
        return json.dumps([self.host, columns, self.commit_point, self.entered], separators=(",", ":")).encode()

    @classmethod
    def decode(cls, value: bytes) -> HostInventory:
        """Read the value of such a key. Raises ValueError if it is invalid."""
        try:
            host, columns, commit_point, entered = json.loads(value)
            if not {type(number) for column in columns for number in column} <= {int}:
                raise TypeError
            rows = zip(*columns, strict=True)
            snapshots = tuple([SnapshotRange(range(first, first + count), *rest) for first, count, *rest in rows])
            return cls(str(host), snapshots, CommitPoint(*map(int, commit_point)), int(entered))
        except (TypeError, ValueError) as error:
            raise ValueError(f"not the inventory of a host: {value[:80]!r}") from error
