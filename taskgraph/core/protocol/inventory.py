"""Describe what a host holds after a failure: the ids of its snapshots, and the newest commit that it received.

Each host publishes this *inventory* in etcd. The inventories of all live hosts determine the boundary from which the
job can resume.
"""

from __future__ import annotations

import json

from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import Epoch, Generation, Host, TaskId

NO_END = -1
"""The value of an exit status field if nothing has asked to end the job."""


class SnapshotId(NamedTuple):
    """The identity of a complete snapshot, without its content.

    Attributes
    ----------
    task, boundary
        The task whose state the snapshot contains, and the boundary at which it was taken.
    generation
        The generation that wrote the snapshot. A backup's copy keeps the generation of the original.
    exit_status
        The exit status with which the task asked to end the job at this boundary, or `NO_END`.
    """

    task: TaskId
    boundary: Epoch
    generation: Generation
    exit_status: int = NO_END


class SnapshotRange(NamedTuple):
    """The complete snapshots of a range of consecutive tasks, for which all other attributes are equal.

    Attributes
    ----------
    tasks
        The tasks.
    boundary, generation, exit_status
        As in `SnapshotId`.
    calls_done
        A snapshot contains its task's pending ``on_commit`` calls, which are numbered. The calls below this number have
        been made since the snapshot was taken.
    """

    tasks: range
    boundary: Epoch
    generation: Generation
    exit_status: int = NO_END
    calls_done: int = 0


class CommitPoint(NamedTuple):
    """The newest commit that a host received. It is kept in shared memory, so that it outlives the host's ranks.

    Attributes
    ----------
    generation
        The generation of the commit, or -1 if no commit was received.
    safe, committed_called
        The newest safe boundary, and the boundary up to which ``committed`` had been called for every task.
    end_boundary, exit_status
        The boundary at which the job ends, and its exit status. Both are -1 until the end is decided.
    """

    generation: Generation = -1
    safe: Epoch = -1
    committed_called: Epoch = -1
    end_boundary: Epoch = -1
    exit_status: int = NO_END


NO_COMMIT = CommitPoint()


@dataclass(frozen=True, slots=True)
class HostInventory:
    """What a host publishes after fencing the old generation. The fence ensures that these facts no longer change.

    Attributes
    ----------
    entered
        The newest epoch that a rank of the host has begun. Without a lookahead, this proves that all earlier epochs are
        committed.
    preferred
        A boundary whose next epoch has a record, and the later one that it may replace in a recovery.
    """

    host: Host
    snapshots: tuple[SnapshotRange, ...]
    commit_point: CommitPoint = NO_COMMIT
    entered: Epoch = -1
    preferred: tuple[Epoch, Epoch] = -1, -1

    def encode(self) -> bytes:
        """Return the value of a key ``|holds/<g>/<host>``."""
        # Encode by column, which is shorter and faster than one list per range.
        rows = [(found.tasks.start, len(found.tasks), *found[1:]) for found in self.snapshots]
        columns = list(zip(*rows, strict=True))
        fields = [self.host, columns, self.commit_point, self.entered, self.preferred]
        return json.dumps(fields, separators=(",", ":")).encode()

    @classmethod
    def decode(cls, value: bytes) -> HostInventory:
        """Read a value that `encode` has produced. Raises ValueError if it is invalid."""
        try:
            host, columns, commit_point, entered, (older, newer) = json.loads(value)
            if not {type(number) for column in columns for number in column} <= {int}:
                raise TypeError
            rows = zip(*columns, strict=True)
            snapshots = tuple([SnapshotRange(range(first, first + count), *rest) for first, count, *rest in rows])
            return cls(
                str(host), snapshots, CommitPoint(*map(int, commit_point)), int(entered), (int(older), int(newer))
            )
        except (TypeError, ValueError) as error:
            raise ValueError(f"not the inventory of a host: {value[:80]!r}") from error
