"""The vocabulary of a rank's state machine: control messages between ranks, and actions for the worker.

This module also has the two rules that keep generations apart:

- Every message carries its generation in its header. `fate` decides from it whether the message is delivered, kept for
  later or dropped, both in the compiled transport (`taskgraph._native.transport.mpi_transport`) and in the simulator.
- The *floor* of a host is the lowest generation that may still modify anything there (`may_act`). The host raises its
  floor before it publishes its inventory of snapshots, and with each decision.

The state machine (`Member`) answers each event with a tuple of actions, which the worker executes in order. The worker
checks the floor before each action, and drops the remaining ones if the generation is over. An action whose completion
must be reported back (`Restore`, `TakeSnapshot`, `RunEpoch`, `CallExit`, `Conclude`) is the last of its tuple. Messages
that arrive in the meantime are queued. Actions are named tuples rather than dataclasses for speed, because every rank
creates some in every epoch.
"""

from __future__ import annotations

import struct
from enum import Enum, IntEnum, auto
from typing import TypeAlias

from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.inventory import CommitPoint, SnapshotId
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch, Generation, Rank, ReplicatedId, TaskId

_COPY = struct.Struct("<qq")
_WRITTEN = struct.Struct("<q?")


class Topic(IntEnum):
    """The type of a control message. "Parent", "children" and "subtree" refer to the commit tree unless noted."""

    CONTRIBUTION = 1
    """To the parent: all ranks of a subtree have finished an epoch (`commit.Contribution`)."""
    COMMIT = 2
    """To the children: all ranks have finished the epoch (`commit.Commit`)."""
    ASK = 4
    """To the children: answer a `graph_check.Question` with `COMPOSED`."""
    COMPOSED = 5
    """To the parent: the `graph_check.Answer` of a subtree (`engine.worker.composing`)."""
    WATERMARKS_UP = 6
    """To the parent: the watermarks of a subtree between two commits (`commit.Watermarks`)."""
    WATERMARKS_DOWN = 7
    """To the children: the watermarks of the job between two commits (`commit.Watermarks`)."""
    ACK = 8
    """From a backup: its host has stored complete copies of some snapshots. Contains a sequence of `Copy`."""
    WANT_FULL_COPY = 9
    """From a backup: it received a delta against a snapshot that it lacks, and needs the full snapshot (`Copy`)."""
    OVER = 10
    """To the children: the job is over. Contains its status as one byte."""
    OVER_ACK = 11
    """To the parent: all ranks of the subtree know that the job is over."""
    LEAVE = 12
    """Leave the job, because all ranks know that it is over or its end is recorded in etcd.

    Contains the `Ending`. Valid in any generation.
    """
    FENCED = 13
    """To a rank of an old generation: the job has continued without that rank. Valid in any generation."""
    TIMES = 14
    """To the parent: the measured run times of the tasks of a subtree (`balance.Report`)."""
    HALT = 15
    """To all neighbors in the tree: a task in a job with a lookahead wants to end it at a boundary (`halting`)."""
    HALTED = 16
    """To the parent: all ranks of a subtree have reached the boundary of the `HALT`."""
    HALT_CONFIRMED = 17
    """To the children: no rank has run past the boundary of the `HALT`."""
    WANT_PIECES = 19
    """From a backup: its host lacks pieces of shared state that a copy refers to (`shared_pieces.PieceList`)."""
    RESULTS = 20
    """The values that tasks returned from ``exit``, or the main rank's request for them (`engine.worker.results`)."""
    WARNING = 21
    """To the parent: a warning that the root prints once (`engine.worker.job_warnings`)."""
    BEAT = 22
    """To all neighbors in the tree: a rank has finished an epoch of a long stride (`engine.worker.long_strides`)."""
    DESCRIPTIONS = 23
    """To a backup: metadata of tasks that checkpoints record besides the snapshots (`checkpoints.descriptions`)."""
    SIZES = 24
    """To the parent: the task sizes of a subtree, and the free space of its hosts (`engine.worker.census`)."""
    LEVEL = 25
    """To the children: how this generation keeps its snapshots (`memory.Level`)."""
    COPY_AHEAD = 26
    """To a backup: the header of a large snapshot copy, sent ahead of its blocks (`snapshots.long_copies`)."""
    WRITTEN = 27
    """To the children: whether a boundary has become safe by being written to disk (`DiskOutcome`)."""
    NO_BACKUPS = 28
    """To all neighbors in the tree: a host has no room for the default backup of a loop, so send no further copies."""
    GATHERED = 29
    """To the parent: the values of a subtree. To the children: those of all ranks (`engine.worker.output_files`)."""
    REPLICATES = 30
    """To a neighbor in the tree of a replicated object: check that you have this object too (`agreement`).

    The message is relayed along the commit tree, since a rank that lacks the object does not listen to the sender.
    """
    DIGESTS = 31
    """To the parent in the tree of a replicated object: the digests of the replicas in a subtree."""
    AGREED = 32
    """To the children in the tree of a replicated object: all replicas are equal at a boundary."""
    RECORD = 33
    """To a backup: the record of the epoch after a snapshot (`snapshots.records`).

    Empty, to the parent: a rank of the subtree could not undo an epoch that a stop would run for its record.
    """


class Copy(NamedTuple):
    """Identifies a snapshot in a backup's acknowledgement, or in its request for a full copy."""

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
    """The outcome of an attempt to write a boundary to disk."""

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
"""Topics that are delivered whatever their generation, even while the receiver is between two generations."""


def fate(own: Generation, message: Generation, is_over: bool) -> Fate:
    """Return what the receiver does with a message that has arrived completely.

    Nothing from an old generation reaches a new one: a message is delivered only while its generation is running on the
    receiver. No handler therefore has to expect a message between two generations.

    No handler sees corrupted data either. A sender may overwrite the buffers of its unfinished sends once it has the
    next decision. However, that decision is made only after each of its hosts has fenced the old generation, so the
    receiver drops any message that may have been overwritten.

    Parameters
    ----------
    own
        The newest generation that the receiver has adopted, or -1 if there is none.
    message
        The generation in the message's header.
    is_over
        Whether the receiver has left the generation `own`, or its host has fenced it.
    """
    if message > own:
        return early(message)
    return Fate.DRAIN if is_old(own, message, is_over) else Fate.DELIVER


def is_old(own: Generation, message: Generation, is_over: bool) -> bool:
    """Return True if the generation of a message has ended for its receiver."""
    return message < own or (message == own and is_over)


def is_cut_off(own: Generation, message: Generation, sender_listed: bool) -> bool:
    """Return True if the receiver answers a message with `Topic.FENCED`.

    It does so if the message is from an older generation, and the receiver's generation does not include the sender
    (`sender_listed` is False).
    """
    return message < own and not sender_listed


def early(message: Generation) -> Fate:
    """Return what the receiver does with a message of a generation that it has not adopted yet."""
    return Fate.KEEP


def may_act(generation: Generation, floor: Generation) -> bool:
    """Return True if a rank of `generation` may still change anything on a host with this floor."""
    return generation >= floor


class Send(NamedTuple):
    """Send a control message, with this rank's current generation in its header."""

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
        The checkpoint from which the tasks in `rebuild` are loaded. If None, they keep the state that `init` gives
        them.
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
    """Write the live state of tasks to a checkpoint, then call `Member.written`. The root adds the manifest.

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
    """Handle replicas that differ at a boundary: request a rollback, or end the job if the dispute `is_repeated`."""

    boundary: Epoch
    why: str
    is_repeated: bool


class Replicate(NamedTuple):
    """Send a copy of a snapshot to a backup, in order with the other messages to that rank.

    Attributes
    ----------
    base
        A snapshot that the backup already has, so that only a delta is sent. If None, the full snapshot is sent.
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
        The snapshot to which the received delta applies, or None for a full copy.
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
    """Compose and run the stride that begins with `epoch`. Call `Member.finished` once `Member.may_finish` is true."""

    epoch: Epoch


class ExplainMismatch(NamedTuple):
    """At the root: end the job with an error that names a channel with only one end. The stride is not committed."""

    epoch: Epoch


class CallExit(NamedTuple):
    """Call ``exit`` of tasks, then call `Member.exited`."""

    tasks: tuple[TaskId, ...]


class MarkOver(NamedTuple):
    """Record in the host's shared memory that the job is over.

    From then on, the host reacts to a death by writing this final status to etcd instead of starting a recovery.
    """

    status: int


class Conclude(NamedTuple):
    """At the root: write the end to etcd if that is necessary (`Failover.must_write`), then call `Member.concluded`."""

    status: int


class Leave(NamedTuple):
    """Leave the job."""

    ending: Ending


class AwaitNewerDecision(NamedTuple):
    """Wait for the decision of a newer generation, which must have begun because the snapshot to restore is gone.

    If the host's floor is not above the current generation, no newer one has begun, and the loss is a bug.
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
