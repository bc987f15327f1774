"""Take the snapshots of a rank, send copies of them to backups, and store the copies from other ranks."""

from __future__ import annotations

import struct
import time
from collections.abc import Callable
from typing import Any, TypeVar

from taskgraph import thresholds, trace
from taskgraph._native.epochs.inbox import Inbox
from taskgraph._native.epochs.pacer import SnapshotClock
from taskgraph._native.snapshots.bundles import bundled, unbundled
from taskgraph.core.engine.worker.rank_messenger import RankMessenger
from taskgraph.core.engine.worker.shared_copies import SharedCopies
from taskgraph.core.protocol import messages as do
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.fast_member import FastMember
from taskgraph.core.protocol.member import RankPhase
from taskgraph.core.protocol.messages import RankActions, Topic
from taskgraph.core.protocol.snapshot_plan import FEW_SLOTS, ON_DISK
from taskgraph.core.record.activity import counts_as
from taskgraph.core.replicas import Replicas
from taskgraph.core.snapshots.copies import ArrivedCopy, OutgoingCopy, are_pieces, decode_copy, decode_lead
from taskgraph.core.snapshots.long_copies import LongCopies, in_messages
from taskgraph.core.snapshots.slot_delta import DeltaHead
from taskgraph.core.snapshots.snapshot_interface import NoSnapshots, SnapshotStore
from taskgraph.core.snapshots.snapshot_writer import Landing
from taskgraph.core.system.transport import Transport
from taskgraph.errors import ProtocolFault
from taskgraph.ids import Epoch, Rank, TaskId

_Content = TypeVar("_Content")


class Copying:
    """Executes the member's actions for snapshots and their copies, and measures what they cost.

    Attributes
    ----------
    committer
        Does the same work on the fast path. None if there is no fast path.
    outbox
        The copies that consecutive actions have queued, by destination. Those for one rank are sent together.
    shared
        The copies of this generation that wait for pieces of shared state.
    long
        The long copies that are on their way to this rank.
    on_lack
        Set if the job may do without backups. It gets a warning if this host has no room for them.
    """

    def __init__(
        self,
        member: FastMember,
        replicas: Replicas,
        snapshots: SnapshotStore,
        transport: Transport | None,
        messenger: RankMessenger,
        inbox: Inbox,
    ) -> None:
        self._member, self._replicas, self._snapshots = member, replicas, snapshots
        self._transport, self._messenger, self._inbox = transport, messenger, inbox
        self.committer = snapshots.committer(transport, inbox.queue)
        self.outbox: dict[Rank, list[list[Any]]] = {}
        self.shared = SharedCopies(member, snapshots, transport)
        self.long = LongCopies(self._begin_copy)
        self.on_lack: Callable[[str], None] | None = None
        self._is_short = False
        self._awaits_copies = False
        """Whether the copies in `outbox` have to arrive before this rank reports its epoch."""
        self._arrived: ArrivedCopy | None = None
        self.clock = SnapshotClock(self.committer, transport)
        inbox.release_copies = self._release_copies

    def adopt(self) -> None:
        """Enter a generation. The copies that were on their way to this rank will never be completed."""
        self.long.give_up()
        self.shared = SharedCopies(self._member, self._snapshots, self._transport)
        if self._is_short:  # the last generation may have ended before the member had heard of it
            self._give_up_backups()

    def _lacks_room(self) -> bool:
        """Return whether this host neither sends nor stores copies. Their senders are told not to wait for it."""
        if self.on_lack is not None and not self._is_short and (lack := self._snapshots.lack_for_backups()):
            self.on_lack(
                f"the job continues without backups, so a lost host costs the work since the last checkpoint: {lack}"
            )
            self._give_up_backups()
        return self._is_short

    def _give_up_backups(self) -> None:
        self._is_short = True
        self._inbox.queue.append((self._member.receive, (-1, Topic.NO_BACKUPS, b"")))

    def interrupted(self) -> None:
        """Drop the copies that have not been sent, because the generation is over."""
        self.outbox.clear()
        self._awaits_copies = False

    # ---- as a primary ----

    def describe_tasks(self, decision: Decision) -> None:
        """Give the descriptions of this rank's tasks to each host that will hold their snapshots."""
        tasks = [replica.id for replica in self._replicas.primaries]
        if not tasks or not (encoded := self._snapshots.describe(tasks)):
            return
        self._snapshots.keep_descriptions(encoded)
        if self._transport is None:
            return
        by_backup: dict[Rank, list[TaskId]] = {}
        for task in tasks:
            for backup in decision.layout.replicas[task][1:]:
                by_backup.setdefault(backup, []).append(task)
        for backup, backed_up in by_backup.items():
            self._transport.send_control(backup, Topic.DESCRIPTIONS, 0, self._snapshots.describe(backed_up))

    @counts_as("saving")
    def digest_replicas(self, action: do.DigestReplicas) -> RankActions:
        """Compute the digests of replicated objects."""
        began = time.monotonic()
        table, saves = self._replicas.replicated, not isinstance(self._snapshots, NoSnapshots)
        saves = saves and self._member.plan.slots != ON_DISK
        digests = {one: table.digests(one) if saves else table[one].digests() for one in action.objects}
        self.clock.worker_s += time.monotonic() - began
        return self._member.digested(digests)

    @counts_as("saving")
    def take_snapshots(self, action: do.TakeSnapshot) -> RankActions:
        """Write the snapshots of a boundary."""
        began = time.monotonic()
        self._snapshots.take(action, self._replicas)
        self.clock.worker_s += time.monotonic() - began

        # With `tg.run`, the progress thread cannot move copies during the steps, because the program's libraries may
        # call MPI at the same time. So the copies are sent now, while all ranks wait for the commit. No value then has
        # to queue behind them, and the pacing sees their whole cost.
        self._awaits_copies = self._messenger.is_connected and self._member.has_backups
        trace.reached("snapshot.complete")
        return self._member.snapshot_taken()

    @counts_as("saving")
    def send_copies(self, boundary: Epoch) -> None:
        """Send the snapshots that compiled code has taken at a boundary to the backups."""
        saving_s = self.clock.worker_s
        self._inbox.execute(self._member.copies(boundary))
        self.clock.worker_s = saving_s  # compiled code counts this time

    @counts_as("saving")
    def replicate(self, action: do.Replicate) -> None:
        """Put the copy of a snapshot into the outbox. The blocks of a long copy are sent at once."""
        if self._lacks_room():
            return
        trace.reached("replicate.begin")
        began = time.monotonic()
        copy = self._snapshots.copy_of(action)
        if copy is not None:
            if self._member.plan.slots == FEW_SLOTS and sum(map(len, copy.blocks)) > thresholds.LONG_COPY_BYTES:
                copy = self._send_blocks(action.to, copy)
            self.outbox.setdefault(action.to, []).append(copy.frames())
        self.clock.worker_s += time.monotonic() - began

    def _send_blocks(self, backup: Rank, copy: OutgoingCopy) -> OutgoingCopy:
        """Send the first two parts of a long copy (`taskgraph.core.snapshots.long_copies`), and return the last."""
        assert self._transport is not None
        trace.took("long copy in several messages" if len(copy.blocks) > thresholds.FRAMES else "long copy")
        self._transport.send_control(backup, Topic.COPY_AHEAD, 0, copy.lead)
        for frames in in_messages(copy.blocks):
            self._transport.send_blocks(backup, frames)
        return copy._replace(blocks=())

    @counts_as("saving")
    def empty_outbox(self) -> None:
        """Send the copies in the outbox."""
        assert self._transport is not None
        began = time.monotonic()
        outbox, self.outbox = self.outbox, {}
        awaits, self._awaits_copies = self._awaits_copies, False
        if self._messenger.is_connected:
            self._transport.streams_copies = awaits
        for rank, copies in outbox.items():
            for frames in bundled(copies):
                self._transport.send_copy(rank, frames)
                trace.reached("replicate.sent")
        if awaits:
            self._transport.finish_copies()
        self.clock.worker_s += time.monotonic() - began

    def send_pieces(self, backup: Rank, request: bytes) -> RankActions:
        """Send the pieces of shared state that a backup has asked for."""
        assert self._transport is not None
        if self._messenger.is_connected:  # do not stream: during its steps, a loop polls too rarely
            self._transport.streams_copies = False
        self.shared.send(backup, request)
        return ()

    # ---- as a backup ----

    def expect(self, source: Rank, lead: bytes) -> None:
        """Handle the header of a long copy, whose blocks follow."""
        commit_point, head = _read(decode_lead, lead, source)
        self.long.announce(source, head)
        self._inbox.handle(self._member.copy_announced, commit_point)

    def _begin_copy(self, head: DeltaHead) -> Landing | None:
        # Until this rank has prepared its backups, it may still release their slots.
        if self._member.phase is RankPhase.RESTORING or self._lacks_room():
            return None
        return self._snapshots.begin_copy(head)

    @counts_as("saving")
    def receive(self, source: Rank, frames: list[Any]) -> None:
        """Handle a message with copies, or with pieces of shared state. The transport calls this while it waits."""
        if are_pieces(frames):
            self._inbox.handle(self._store_pieces, frames)
        else:
            self._receive_copies(source, _read(unbundled, frames, source))
        if self._inbox.is_computing and self.shared.waiting.copies:
            self._inbox.handle_all()

    def _receive_copies(self, source: Rank, copies: list[list[Any]]) -> None:
        if len(copies) > 1 and self.committer is not None:
            del copies[: self.committer.receive_copies(source, copies)]
        for frames in copies:
            copy = _read(decode_copy, frames, source)
            if (long := self.long.arrived(source, copy.head)) is not None:
                copy = copy._replace(blocks=long[0], landing=long[1])
            # Queuing the copy would make the committer leave the fast path. A copy that brings no newer commit changes
            # nothing in the member, so it can be stored during the wait.
            if self._inbox.is_committing and not self._inbox.queue and self._member.takes_at_once(copy.commit_point):
                self._inbox.execute(self._copy(source, copy))
            else:
                self._inbox.handle(self._copy, source, copy)

    def _copy(self, source: Rank, copy: ArrivedCopy) -> RankActions:
        if self._lacks_room():
            copy.discard()
            return ()
        # A copy may be acknowledged only once this host has its shared pieces. While any copy is waiting, those without
        # pieces go through the same list, so that the copies of a task stay in order
        # (`taskgraph.core.protocol.shared_pieces`).
        if not (copy.pieces or self.shared.waiting.copies):
            return self._accept_copy(source, copy)
        self.shared.waiting.add(source, copy.snapshot, copy.pieces, copy)
        return ()

    def _store_pieces(self, frames: list[Any]) -> RankActions:
        self.shared.store(frames)
        return ()

    def _release_copies(self) -> bool:
        """Move the copies that have all their pieces to the front of the queue. Return True if it is not empty."""
        if self.shared.waiting.copies:
            self._inbox.queue.extendleft((self._accept_copy, ready) for ready in reversed(self.shared.review()))
        return bool(self._inbox.queue)

    def _accept_copy(self, source: Rank, copy: ArrivedCopy) -> RankActions:
        actions = self._member.copy_arrived(
            source, copy.snapshot, copy.base, copy.commit_point, self._snapshots.held_of(copy.snapshot.task)
        )
        if any(isinstance(action, do.Store) for action in actions):
            self._arrived = copy
        else:
            copy.discard()
        return actions

    @counts_as("saving")
    def store(self, action: do.Store) -> None:
        """Store the copy that has just arrived.

        This is a separate action, so that a commit can be executed first and free the slot that the copy needs.
        """
        arrived, self._arrived = self._arrived, None
        assert arrived is not None
        trace.reached("replicate.arrived")
        began = time.monotonic()
        refusal = self._snapshots.store(arrived)
        arrived.discard()
        self._replicas.note_copy(action.snapshot.task, sum(arrived.head.lengths))
        if not (self._inbox.is_computing or self._inbox.is_committing):  # else the transport counts this time
            self.clock.worker_s += time.monotonic() - began
        if refusal is None:
            trace.reached("replicate.stored")
            self._inbox.execute(self._member.stored(action.source, action.snapshot))
        else:
            self._inbox.execute(self._member.refused(action.source, action.snapshot, refusal.value))


def _read(decode: Callable[[Any], _Content], message: object, source: Rank) -> _Content:
    """Decode a message. An unreadable header is fatal, since we cannot tell which snapshot to request again."""
    try:
        return decode(message)
    except (ValueError, struct.error) as error:
        raise ProtocolFault(f"a copy from rank {source} cannot be read: {error}") from error
