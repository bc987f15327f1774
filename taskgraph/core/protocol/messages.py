"""The messages between ranks, the actions of a rank, and which generation may still act.

A message carries its generation in the header. `fate` decides whether it is delivered, kept or dropped, both in the
compiled transport (`taskgraph._native.transport.mpi_transport`) and in the simulator.

The floor of a host is the lowest generation that may still change anything there (`may_act`). It rises before the host
publishes its snapshots, and with each decision.

Actions come in tuples and are executed in order. The worker checks the floor before each one: if the generation is
over, it drops the rest. An action that needs an answer (`Restore`, `TakeSnapshot`, `RunEpoch`, `CallExit`, `Conclude`)
is the last of its tuple. A message that arrives meanwhile waits. Actions are tuples, not dataclasses: every rank makes
some in every epoch.
"""

from __future__ import annotations

import struct
from enum import Enum, IntEnum, auto
from typing import NamedTuple, TypeAlias

from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.inventory import CommitPoint, SnapshotId
from taskgraph.ids import Epoch, Generation, Rank, ReplicatedId, TaskId

_COPY = struct.Struct("<qq")
_WRITTEN = struct.Struct("<q?")


class Topic(IntEnum):
    """The type of a control message."""

    CONTRIBUTION = 1
    """To the parent: all ranks of a subtree have finished an epoch (`commit.Contribution`)."""
    COMMIT = 2
    """To the children: all ranks have finished the epoch (`commit.Commit`)."""
    BLOCKED = 3
    """To the root: a rank whose graph is new in this epoch has been waiting for some time."""
    ASK = 4
    """To the children: answer a `graph_check.Question` with `COMPOSED`."""
    COMPOSED = 5
    """To the parent: the `graph_check.Answer` of a subtree (`engine.worker.composing`)."""
    WATERMARKS_UP = 6
    """To the parent: the watermarks of a subtree between two commits (`commit.Watermarks`)."""
    WATERMARKS_DOWN = 7
    """To the children: the watermarks of the job between two commits (`commit.Watermarks`)."""
    ACK = 8
    """From a backup: its host has complete copies of snapshots (one `Copy` after the other)."""
    WANT_FULL_COPY = 9
    """From a backup: it received the changes since a snapshot that it does not have, and needs all of it (`Copy`)."""
    OVER = 10
    """To the children: the job is over. Contains its status as one byte."""
    OVER_ACK = 11
    """To the parent: all ranks of the subtree know that the job is over."""
    LEAVE = 12
    """Leave the job: all ranks know that it is over, or etcd has the end. Contains the `Ending`. Valid in any
    generation."""
    FENCED = 13
    """To a rank of an old generation: the newer generation does not include it. Valid in any generation."""
    TIMES = 14
    """To the parent: the times of the tasks of a subtree (`balance.Report`)."""
    HALT = 15
    """To all neighbors in the tree: with a lookahead, a task has asked for the end at a boundary (`halting`)."""
    HALTED = 16
    """To the parent: all ranks of a subtree have reached that boundary."""
    HALT_CONFIRMED = 17
    """To the children: no rank has gone past that boundary."""
    WANT_PIECES = 19
    """From a backup: its host lacks pieces of shared state that a copy refers to (`shared_pieces.PieceList`)."""
    RESULTS = 20
    """What tasks have returned from ``exit``, or the main rank's request for that (`engine.worker.results`)."""
    WARNING = 21
    """To the parent: a warning that the root prints once (`engine.worker.job_warnings`)."""
    BEAT = 22
    """To all neighbors in the tree: a rank has finished an epoch of a long stride (`engine.worker.long_strides`)."""
    DESCRIPTIONS = 23
    """To a backup: what a checkpoint says of some tasks beyond their snapshots (`checkpoints.descriptions`)."""
    SIZES = 24
    """To the parent: the sizes of the tasks of a subtree, and the room of its hosts (`engine.worker.census`)."""
    LEVEL = 25
    """To the children: how this generation keeps its snapshots (`memory.Level`)."""
    COPY_AHEAD = 26
    """To a backup: the header of a long copy, whose blocks follow (`snapshots.long_copies`)."""
    WRITTEN = 27
    """To the children: the job has tried to write a boundary to disk (`DiskOutcome`)."""
    REPLICATES = 30
    """Along the commit tree to a neighbor among the ranks with a replicated object: it must have that (`agreement`)."""
    DIGESTS = 31
    """To the parent among these: the digests of the replicas of a subtree."""
    AGREED = 32
    """To the children among these: all replicas are equal at a boundary."""


class Copy(NamedTuple):
    """Identifies the snapshot in an acknowledgement."""

    task: TaskId
    boundary: Epoch

    def encode(self) -> bytes:
        """Encode the message."""
        return _COPY.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Copy:
        """Decode the message. Raises struct.error if it is malformed."""
        return cls(*_COPY.unpack(data))

    @classmethod
    def decode_all(cls, data: bytes) -> list[Copy]:
        """Decode a message that names any number of snapshots. Raises struct.error if it is malformed."""
        return [cls(*fields) for fields in _COPY.iter_unpack(data)]


class DiskOutcome(NamedTuple):
    """The outcome of a snapshot on disk."""

    boundary: Epoch
    is_safe: bool

    def encode(self) -> bytes:
        """Encode the message."""
        return _WRITTEN.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> DiskOutcome:
        """Decode the message. Raises struct.error if it is malformed."""
        return cls(*_WRITTEN.unpack(data))


class Fate(Enum):
    """What the receiver does with a message."""

    DELIVER = auto()
    KEEP = auto()
    """Keep it until the receiver adopts its generation."""
    DRAIN = auto()
    """Receive it, so that the sender's MPI request completes, and drop it."""


ALWAYS = frozenset({Topic.LEAVE, Topic.FENCED})
"""Topics that are valid in any generation, and while a rank waits for the next one."""


def fate(own: Generation, message: Generation, is_over: bool) -> Fate:
    """Return what the receiver does with a message that has arrived completely, given the generation in its header.

    Nothing of an old generation reaches a new one: a message is delivered only while its generation is running on the
    receiver. So no handler has to expect a message between two generations, and none sees damaged data. A sender may
    overwrite the memory of its unfinished sends once it has the next decision, but that decision waits until the
    generation is over on each of its hosts.

    Parameters
    ----------
    own
        The newest generation that the receiver has adopted; -1 if none.
    is_over
        Whether the receiver has left that generation, or its host has fenced it.
    """
    if message > own:
        return early(message)
    return Fate.DRAIN if is_old(own, message, is_over) else Fate.DELIVER


def is_old(own: Generation, message: Generation, is_over: bool) -> bool:
    """Return True if the generation of a message has ended for its receiver."""
    return message < own or (message == own and is_over)


def is_cut_off(own: Generation, message: Generation, sender_listed: bool) -> bool:
    """Return True if the receiver answers with `Topic.FENCED`, because its generation goes on without the sender."""
    return message < own and not sender_listed


def early(message: Generation) -> Fate:
    """Return what the receiver does with a message of a generation that it has not adopted yet."""
    return Fate.KEEP


def may_act(generation: Generation, floor: Generation) -> bool:
    """Return True if a rank of `generation` may still change anything on a host with this floor."""
    return generation >= floor


class Send(NamedTuple):
    """Send a control message with the member's generation in its header."""

    to: Rank
    topic: Topic
    data: bytes = b""


class Purge(NamedTuple):
    """Delete the host's snapshots that are not in this history (`history.in_current_history`)."""

    history: History


class Restore(NamedTuple):
    """Take the roles and the state that the decision assigns to this rank, then call `Member.restored`.

    Attributes
    ----------
    boundary
        The boundary whose state is restored.
    snapshots
        The snapshots on this host from which tasks are restored.
    rebuild
        Tasks to build again with `init`.
    checkpoint
        The checkpoint that fills the tasks in `rebuild`; None: they keep the state that `init` gives them.
    backups
        Tasks of which this rank is a backup.
    """

    boundary: Epoch
    snapshots: tuple[SnapshotId, ...]
    rebuild: tuple[TaskId, ...]
    backups: tuple[TaskId, ...]
    checkpoint: Name | None = None


class TakeSnapshot(NamedTuple):
    """Copy the protected state of tasks into slots. Call `Member.snapshot_taken` when all are complete.

    Attributes
    ----------
    snapshots
        The ids of the new snapshots.
    committed_called
        For each of `snapshots`, the first epoch for which ``committed`` has not been called. The slot records it.
    """

    boundary: Epoch
    snapshots: tuple[SnapshotId, ...]
    committed_called: tuple[Epoch, ...]


class WriteCheckpoint(NamedTuple):
    """Write the live state of tasks to a checkpoint, which the root also completes. Then call `Member.written`.

    Attributes
    ----------
    tasks, committed_called
        The tasks of this rank and, for each, the first epoch for which ``committed`` has not been called.
    exit_status
        The status with which a task has ended the job at this boundary, or `NO_END`.
    """

    boundary: Epoch
    tasks: tuple[TaskId, ...]
    committed_called: tuple[Epoch, ...]
    exit_status: int


class DigestReplicas(NamedTuple):
    """Compute the digests of replicated objects, and give them to `Member.digested`."""

    objects: tuple[ReplicatedId, ...]


class Dispute(NamedTuple):
    """Replicas differ at a boundary. Have the job go back to its snapshots, or end it if that has not helped."""

    boundary: Epoch
    why: str
    is_repeated: bool


class Replicate(NamedTuple):
    """Send a snapshot to a backup. It keeps its place among the other messages to that rank.

    Attributes
    ----------
    base
        See `replication.Sending`.
    commit_point
        The newest commit that this rank has received. It is sent with the snapshot.
    """

    to: Rank
    snapshot: SnapshotId
    base: SnapshotId | None
    commit_point: CommitPoint


class Store(NamedTuple):
    """Write a received copy into a slot. Call `Member.stored` when it is complete.

    Attributes
    ----------
    base
        The snapshot that the received changes apply to; None: the copy is complete in itself.
    """

    source: Rank
    snapshot: SnapshotId
    base: SnapshotId | None


class RecordCommit(NamedTuple):
    """Record a commit in the host's memory, and free all snapshots below its safe boundary."""

    commit_point: CommitPoint


class CallCommitted(NamedTuple):
    """Call ``committed`` of a task for the epochs from `start` to `stop` - 1."""

    task: TaskId
    start: Epoch
    stop: Epoch


class RunEpoch(NamedTuple):
    """Compose and run the stride that begins with an epoch. Call `Member.finished` once `Member.may_finish`."""

    epoch: Epoch


class ExplainMismatch(NamedTuple):
    """At the root: end the job with an error that names a channel with one end only. The stride is not committed."""

    epoch: Epoch


class CallExit(NamedTuple):
    """Call ``exit`` of tasks, then call `Member.exited`."""

    tasks: tuple[TaskId, ...]


class MarkOver(NamedTuple):
    """Record in the host's memory that the job is over. From then on the host answers a tombstone with this status."""

    status: int


class Conclude(NamedTuple):
    """At the root: write the end to etcd if that is necessary (`Failover.must_write`), then call `Member.concluded`."""

    status: int


class Leave(NamedTuple):
    """Leave the job."""

    ending: Ending


class AwaitNewerDecision(NamedTuple):
    """The snapshot to restore from is gone, so a newer generation must have begun: wait for its decision.

    If the floor of the host is not above this generation, this is a defect.
    """

    snapshot: SnapshotId


RankAction: TypeAlias = (
    Send
    | Purge
    | Restore
    | TakeSnapshot
    | WriteCheckpoint
    | DigestReplicas
    | Dispute
    | Replicate
    | Store
    | RecordCommit
    | CallCommitted
    | RunEpoch
    | ExplainMismatch
    | CallExit
    | MarkOver
    | Conclude
    | Leave
    | AwaitNewerDecision
)
RankActions: TypeAlias = tuple[RankAction, ...]
