"""Agree on when an epoch is finished on all ranks, and on when a boundary is safe.

The ranks form a tree, the *commit tree*. Each rank reports a finished epoch up the tree (`Contribution`), and the root
answers down the tree that the epoch is committed (`Commit`). Both messages carry two watermarks: the newest safe
boundary, and the boundary up to which the tasks' ``committed`` methods have been called. If a rank may be waiting for a
watermark, the watermarks are also sent between two commits (`Watermarks`). Contributions and commits also carry the
vote on the next snapshot (`taskgraph.core.protocol.snapshot_plan`).

The commit also validates the graph. A cycle, or an in channel without its out channel, blocks the epoch, so an epoch
that all ranks have finished has neither. An out channel without its in channel does not block, and is detected by the
checksum `Contribution.balance`. The epoch is then not committed, and the root looks for the channel
(`ExplainMismatch`).

With a lookahead, a contribution and a commit cover a stride of several epochs (`taskgraph.core.protocol.strides`).

Contributions and commits are tuples, which are cheaper than dataclasses, because every rank creates some in every
epoch.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Collection, Iterable, Mapping
from functools import reduce
from operator import and_

from taskgraph.core.protocol import replication
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.inventory import NO_END, CommitPoint
from taskgraph.core.protocol.messages import ExplainMismatch, RankAction, RecordCommit, Send, Topic
from taskgraph.core.protocol.replication import OwnSnapshots
from taskgraph.core.protocol.snapshot_plan import ON_DISK, SnapshotPlan, Vote
from taskgraph.core.protocol.strides import UNBOUNDED, Strides
from taskgraph.core.protocol.tree import tree_place
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import GraphError
from taskgraph.ids import Epoch, Rank

# `taskgraph._native.commits.fast_commit` repeats the first two of these formats as C structs. A rank on the fast path
# exchanges messages with ranks that are not on it, so change both files together.
_CONTRIBUTION = struct.Struct("<qQ?BQqqBB?")
_COMMIT = struct.Struct("<q?BqqBB?")
_WATERMARKS = struct.Struct("<qq")


class Contribution(NamedTuple):
    """The report that a rank, or a subtree of ranks, has finished an epoch.

    Below, "the tasks" are the tasks of that rank or subtree.

    Attributes
    ----------
    epoch
        The finished epoch, or the first one of the finished stride.
    idle
        A bit mask with one bit per epoch of the stride, lowest bit first. A bit is set if none of the tasks composed a
        processor in that epoch.
    last
        Whether one of the tasks has asked to end the job.
    status
        The highest exit status with which one of the tasks has asked to end the job.
    balance
        The sum of the numeric keys of the tasks' in channels, minus the sum for their out channels, modulo 2**64. The
        total over all ranks is 0 if every channel has both ends.
    safe
        The newest boundary that is safe for the tasks.
    committed_called
        ``committed`` has returned for all epochs below this one, on all of the tasks.
    vote
        The highest `Vote` on a snapshot at the end of the next stride.
    length
        The number of epochs of the stride that were run. If the job ends in the middle of the stride, ranks with tasks
        stop there, and only ranks without tasks report the full length.
    needs_lockstep
        Whether one of the ranks has found unprotected state, so that the job must stop running ahead.
    """

    epoch: Epoch
    idle: int
    last: bool
    status: int
    balance: int = 0
    safe: Epoch = UNBOUNDED
    committed_called: Epoch = UNBOUNDED
    vote: int = Vote.LATER
    length: int = 1
    needs_lockstep: bool = False

    def encode(self) -> bytes:
        """Encode the message to the parent."""
        return _CONTRIBUTION.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Contribution:
        """Decode the message of a child. Raises struct.error if it is malformed."""
        return cls(*_CONTRIBUTION.unpack(data))

    def merged(self, others: Collection[Contribution]) -> Contribution:
        """Return the contribution of this rank and `others` together.

        Every field is combined by an associative and commutative operation. So the commit depends neither on the order
        in which messages arrive nor on the shape of the tree, which changes when a rank dies.
        """
        _, idle, last, status, balance, safe, called, vote, length, lockstep = zip(self, *others, strict=True)
        return Contribution(
            epoch=self.epoch,
            idle=reduce(and_, idle),
            last=any(last),
            status=max(status),
            balance=sum(balance) % 2**64,
            safe=min(safe),
            committed_called=min(called),
            vote=max(vote),
            length=min(length),
            needs_lockstep=any(lockstep),
        )


class Commit(NamedTuple):
    """The commit of an epoch: the root has received the contributions of all ranks.

    Attributes
    ----------
    epoch
        The committed epoch, or the first one of the committed stride.
    last
        Whether the job ends after this epoch or stride.
    status
        The exit status of the job if `last`, else 0.
    safe, committed_called
        The lowest watermarks of all ranks.
    vote
        The highest `Vote` of all ranks.
    length, needs_lockstep
        As in `Contribution`.
    """

    epoch: Epoch
    last: bool
    status: int
    safe: Epoch = -1
    committed_called: Epoch = -1
    vote: int = Vote.LATER
    length: int = 1
    needs_lockstep: bool = False

    def encode(self) -> bytes:
        """Encode the message to the children."""
        return _COMMIT.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Commit:
        """Decode the message of the parent. Raises struct.error if it is malformed."""
        return cls(*_COMMIT.unpack(data))


class Watermarks(NamedTuple):
    """The two watermarks of a rank, a subtree or the whole job. The fields are as in `Contribution`.

    This tuple is also the message that carries the watermarks between two commits.
    """

    safe: Epoch
    committed_called: Epoch

    def encode(self) -> bytes:
        """Encode the message."""
        return _WATERMARKS.pack(*self)

    @classmethod
    def decode(cls, data: bytes) -> Watermarks:
        """Decode the message. Raises struct.error if it is malformed."""
        return cls(*_WATERMARKS.unpack(data))


NONE_SENT = Watermarks(-1, -1)


class Reduction:
    """Combines the contributions of this rank and its children, epoch by epoch.

    A child may report one epoch ahead of this rank while this rank has not received the commit yet, but never two.
    """

    def __init__(self, children: Iterable[Rank]) -> None:
        self._children = frozenset(children)
        self._contributions: dict[Epoch, dict[Rank, Contribution]] = {}
        self._watermarks: dict[Rank, Watermarks] = dict.fromkeys(self._children, NONE_SENT)
        self._own: Contribution | None = None

    @property
    def is_partial(self) -> bool:
        """Whether a child has contributed to an epoch that other ranks of the subtree have not finished."""
        return bool(self._contributions)

    def own(self, contribution: Contribution) -> Contribution | None:
        """Add the contribution of this rank. Return the merged contribution of the subtree if none is missing."""
        if not self._children:
            return contribution
        self._own = contribution
        return self._complete(contribution.epoch)

    def child(self, rank: Rank, contribution: Contribution) -> Contribution | None:
        """Add the contribution of a child. Return the merged contribution of the subtree if none is missing."""
        self.update(rank, Watermarks(contribution.safe, contribution.committed_called))
        self._contributions.setdefault(contribution.epoch, {})[rank] = contribution
        return self._complete(contribution.epoch)

    def update(self, rank: Rank, watermarks: Watermarks) -> None:
        """Store the watermarks of a child's subtree."""
        if rank not in self._children:
            raise ValueError(f"message from rank {rank}, which is not a child of this rank in the commit tree")
        self._watermarks[rank] = watermarks

    def lowest(self, own: Watermarks) -> Watermarks:
        """Return the lowest watermarks of the subtree, given the watermarks of this rank as `own`."""
        safe, committed_called = zip(own, *self._watermarks.values(), strict=True)
        return Watermarks(min(safe), min(committed_called))

    def _complete(self, epoch: Epoch) -> Contribution | None:
        own, contributions = self._own, self._contributions.get(epoch, {})
        if own is None or own.epoch != epoch or len(contributions) < len(self._children):
            return None
        self._own = None
        self._contributions.pop(epoch, None)
        return own.merged(contributions.values())


def commit_of(merged: Contribution, epochs: int | None) -> Commit | None:
    """Return the commit of an epoch, given the merged contribution of all ranks. Called on the root.

    Returns None if the epoch must not be committed, because a channel has only one end.

    Raises
    ------
    GraphError
        No task composed anything in the epoch, and it is not the last.
    """
    if merged.balance:
        return None
    last = merged.last or (epochs is not None and merged.epoch + merged.length >= epochs)

    # A program that has run out of work and forgotten to call `shutdown` would commit empty epochs forever. Only the
    # last epoch may be empty, since a task may do nothing in it but ask for the end.
    must_compose = merged.length - 1 if last else merged.length
    for offset in range(must_compose):
        if merged.idle & (1 << offset):
            epoch = merged.epoch + offset
            raise GraphError(
                f"no task composed anything in epoch {epoch}: compose a processor, or call ctx.shutdown()", epoch=epoch
            )

    return Commit(
        epoch=merged.epoch,
        last=last,
        status=merged.status if last else 0,
        safe=merged.safe,
        committed_called=merged.committed_called,
        vote=merged.vote,
        length=merged.length,
        needs_lockstep=merged.needs_lockstep,
    )


class CommitTree:
    """Produces the messages that a rank sends to its parent and its children in the commit tree.

    Methods with an `actions` parameter send a message by appending a `Send` to that list.

    Attributes
    ----------
    place
        The parent and the children of the rank.
    is_root, is_leaf
        Whether the rank has no parent, and whether it has no children.
    """

    def __init__(self, decision: Decision, rank: Rank) -> None:
        place = self.place = tree_place(decision.live, rank)
        self.is_root = place.parent is None
        self._parent = place.parent
        self._children = place.children
        self.is_leaf = not place.children
        self._reduction = Reduction(place.children)
        self._sent = NONE_SENT
        self._acknowledged: set[Rank] = set()

    @property
    def is_partial(self) -> bool:
        """See `Reduction.is_partial`."""
        return self._reduction.is_partial

    def catch_up(self, sent: Watermarks, children: Mapping[Rank, tuple[Epoch, Epoch]]) -> None:
        """Take over from the fast path the watermarks that it last `sent`, and the newest ones of the `children`."""
        self._sent = sent
        for child, watermarks in children.items():
            self._reduction.update(child, Watermarks(*watermarks))

    def has_sent(self, watermarks: Watermarks) -> None:
        """Note that the fast path has sent these watermarks to the parent."""
        self._sent = watermarks

    def up(self, topic: Topic, data: bytes, actions: list[RankAction]) -> None:
        """Send a message to the parent."""
        assert self._parent is not None
        actions.append(Send(self._parent, topic, data))

    def down(self, topic: Topic, data: bytes, actions: list[RankAction]) -> None:
        """Send a message to all children."""
        for child in self._children:
            actions.append(Send(child, topic, data))

    def around(self, topic: Topic, data: bytes, actions: list[RankAction]) -> None:
        """Send a message to the parent and all children."""
        if self._parent is not None:
            self.up(topic, data, actions)
        self.down(topic, data, actions)

    def contribute(self, own: Contribution, actions: list[RankAction]) -> Contribution | None:
        """Add this rank's contribution. At the root, return the merged contribution once all ranks have reported."""
        merged = self._reduction.own(own)
        return None if merged is None else self._pass_up(merged, Watermarks(own.safe, own.committed_called), actions)

    def contributed(
        self, source: Rank, contribution: Contribution, own: Callable[[], Watermarks], actions: list[RankAction]
    ) -> Contribution | None:
        """Add a child's contribution. At the root, return the merged contribution once all ranks have reported."""
        merged = self._reduction.child(source, contribution)
        return None if merged is None else self._pass_up(merged, own(), actions)

    def _pass_up(self, merged: Contribution, own: Watermarks, actions: list[RankAction]) -> Contribution | None:
        # The watermarks may have risen since the children contributed, so use the current values. Older values would
        # overwrite the newer ones that the parent has received in the meantime, and nobody would send the newer ones
        # again.
        watermarks = self._reduction.lowest(own)
        merged = merged._replace(safe=watermarks.safe, committed_called=watermarks.committed_called)
        if self.is_root:
            return merged
        self._sent = watermarks
        self.up(Topic.CONTRIBUTION, merged.encode(), actions)
        return None

    def update_child(self, source: Rank, watermarks: Watermarks) -> None:
        """Store the watermarks of a child's subtree."""
        self._reduction.update(source, watermarks)

    def send_watermarks(self, own: Callable[[], Watermarks], actions: list[RankAction]) -> Watermarks:
        """Return the watermarks of the subtree. Send them to the parent if they have risen."""
        watermarks = self._reduction.lowest(own())
        has_risen = watermarks.safe > self._sent.safe or watermarks.committed_called > self._sent.committed_called
        if has_risen and not self.is_root:
            self._sent = watermarks
            self.up(Topic.WATERMARKS_UP, watermarks.encode(), actions)
        return watermarks

    def acknowledged(self, source: Rank) -> None:
        """Note that all ranks in the subtree of a child know that the job is over."""
        self._acknowledged.add(source)

    @property
    def all_acknowledged(self) -> bool:
        """Whether all ranks below this one know that the job is over."""
        return len(self._acknowledged) == len(self._children)


class CommitProgress:
    """What a rank knows about the commits of one generation.

    Attributes
    ----------
    committed
        The boundary below which all epochs are committed.
    safe, committed_called
        The newest watermarks of the job that this rank has received.
    end_boundary, exit_status
        The boundary at which the job ends, and its exit status. They are -1 and `NO_END` until the end is decided.
    ran_out
        Whether this rank knows that the job ends only because it has run all its epochs, and not because a task asked.
        The root determines this when it commits the last epoch.
    acted
        Whether this rank has applied a commit, or watermarks of the job, in this generation.
    plan
        Which boundaries get a snapshot.
    strides
        How the epochs are grouped into strides, each of which is committed as a whole.
    """

    def __init__(
        self,
        decision: Decision,
        rank: Rank,
        snapshots: OwnSnapshots,
        epochs: int | None,
        plan: SnapshotPlan,
        strides: Strides,
    ) -> None:
        self.tree = CommitTree(decision, rank)
        self._snapshots = snapshots
        self._generation = decision.generation
        self._epochs = epochs
        self.plan = plan.resumed(decision.safe, decision.boundary)
        self.strides = strides
        self.committed = decision.boundary
        self.safe, self.committed_called = decision.safe, decision.committed_called
        self.exit_status = replication.ends_with(decision, epochs, NO_END)
        self.end_boundary = decision.boundary if self.exit_status != NO_END else -1
        self.ran_out = self.exit_status != decision.exit_status
        self.acted = False

        # After a failover, the boundary at which the job resumes may not be safe until new backups have their copies.
        # While this flag is set, the ranks report their watermarks as soon as they rise, instead of waiting a whole
        # epoch for the first commit.
        self._awaits_first = decision.generation > 0
        self._late = -1

    @property
    def commit_point(self) -> CommitPoint:
        """The summary of the newest commit that the host keeps in shared memory."""
        return CommitPoint(
            self._generation, self.safe, min(self.committed_called, self.safe), self.end_boundary, self.exit_status
        )

    @property
    def final(self) -> Epoch:
        """The boundary below which epochs are committed and cannot be undone, so that ``committed`` may be called.

        This can be lower than `safe`. A rank takes its snapshot before the commit, so it may learn that a boundary is
        safe while the epoch before that boundary is not committed yet. That epoch may still turn out to have an invalid
        graph.
        """
        return min(self.safe, self.committed)

    @property
    def is_over(self) -> bool:
        """Whether the job is complete: its last boundary is safe, and all ``committed`` and ``exit`` calls are done."""
        return self.end_boundary >= 0 and self.safe >= self.end_boundary and self.committed_called > self.end_boundary

    @property
    def awaits_late(self) -> bool:
        """Whether a late snapshot (see `taskgraph.core.protocol.snapshot_plan`) has been chosen and is not safe yet.

        No epoch begins until the snapshot is safe, so the outcome is the same as if it had been taken before the
        commit.
        """
        return self.safe < self._late

    @property
    def is_settled(self) -> bool:
        """Whether the commits are in the steady state from which the fast path can take over.

        That requires that the end of the job is not known, that no child's contribution is pending, and that no rank is
        waiting for watermarks between two commits.
        """
        has_received_all = self.acted and not self._awaits_first and not self.tree.is_partial
        return self.end_boundary < 0 and has_received_all and not self._may_lack_slot

    @property
    def _may_lack_slot(self) -> bool:
        """Whether some rank may lack a free slot at the next boundary. No rank can be further ahead than that."""
        return self.plan.may_lack_slot(self.safe, self.committed)

    def catch_up(self, committed: Epoch, safe: Epoch, committed_called: Epoch) -> None:
        """Take over the state of the fast path, which has applied all commits up to the boundary `committed`."""
        self.committed, self.safe, self.committed_called = committed, safe, committed_called
        self.acted, self._awaits_first = True, False

    def go_on_disk(self, snapshots: OwnSnapshots) -> None:
        """Keep the snapshots of this generation on disk. Call this before its first epoch."""
        self._snapshots = snapshots
        self.plan = SnapshotPlan(None, (self.committed,), self.plan.choices, ON_DISK)
        self.strides = Strides()

    # ---- commits ----

    def contribute(self, own: Contribution, actions: list[RankAction]) -> None:
        """Report that this rank has finished an epoch."""
        merged = self.tree.contribute(own, actions)
        if merged is not None:
            self._decide(merged, actions)

    def contributed(
        self, source: Rank, contribution: Contribution, own: Callable[[], Watermarks], actions: list[RankAction]
    ) -> bool:
        """Handle the contribution of a child. Return True if that completed the subtree."""
        before = len(actions)
        merged = self.tree.contributed(source, contribution, own, actions)
        if merged is not None:
            self._decide(merged, actions)

        # The subtree is complete if a message to the parent was added or, at the root, if the merged contribution was
        # returned.
        return len(actions) > before or merged is not None

    def _decide(self, merged: Contribution, actions: list[RankAction]) -> None:
        commit = commit_of(merged, self._epochs)
        if commit is None:
            actions.append(ExplainMismatch(merged.epoch))
        else:
            self.ran_out = commit.last and not merged.last
            self.decided(commit, actions)

    def decided(self, commit: Commit, actions: list[RankAction]) -> None:
        """Apply a commit, and pass it on to the children."""
        # The children come first, because their whole subtrees are waiting.
        if not self.tree.is_leaf:
            self.tree.down(Topic.COMMIT, commit.encode(), actions)
        self.committed = commit.epoch + commit.length
        is_on_disk = self.plan.slots == ON_DISK
        is_late = commit.vote == Vote.OVERDUE and not commit.last and not self.plan.is_due(self.committed)
        if is_late:
            self._late, self.plan = self.committed, self.plan.after(self.committed, commit.vote)
        self.plan = self.plan.after(self.committed if is_on_disk else self.strides.after(self.committed), commit.vote)
        if commit.needs_lockstep:
            self.strides = self.strides.stopped_after(self.committed)
        self._awaits_first = False
        if commit.last:
            self.end_boundary, self.exit_status = self.committed, commit.status
        self.advance(commit.safe, commit.committed_called, actions)

        # `exit` waits until the last boundary is safe, so that boundary needs a snapshot whatever the plan says.
        if commit.last or is_late or (is_on_disk and self.plan.is_due(self.committed)):
            self._snapshots.must_have(self.committed)

    def advance(self, safe: Epoch, committed_called: Epoch, actions: list[RankAction]) -> None:
        """Raise the watermarks of the job, and free the snapshots below the safe boundary.

        This is the only place where snapshots of the current history are freed.
        """
        self.acted = True

        # Watermarks arrive both down the tree and with snapshot copies, so older values may arrive after newer ones.
        self.safe = max(self.safe, safe)
        self.committed_called = max(self.committed_called, committed_called)
        actions.append(RecordCommit(self.commit_point))
        self._snapshots.free_below(self.safe)

    # ---- between two commits ----

    def send_watermarks(self, own: Callable[[], Watermarks], actions: list[RankAction]) -> None:
        """Send the watermarks of the subtree if a rank may be waiting for them.

        Parameters
        ----------
        own
            Returns the watermarks of this rank. It is called only if some rank may be waiting, which is rare.
        """
        # Normally the watermarks travel with the next commit and cost no extra message. That is not enough at the end
        # of the job, where no further commit comes. Nor is it enough after a late snapshot or when a rank lacks a slot:
        # the rank cannot begin the next epoch until a newer boundary is safe, so the job would hang.
        if self._awaits_first or self.end_boundary >= 0 or self.awaits_late or self._may_lack_slot:
            lowest = self.tree.send_watermarks(own, actions)
            has_risen = lowest.safe > self.safe or lowest.committed_called > self.committed_called
            if self.tree.is_root and lowest.safe >= 0 and (has_risen or self._awaits_first):
                self.reached(lowest, actions)

    def reached(self, reached: Watermarks, actions: list[RankAction]) -> None:
        """Apply watermarks that the whole job has reached, and pass them on to the children."""
        if not self.tree.is_leaf:
            self.tree.down(Topic.WATERMARKS_DOWN, reached.encode(), actions)
        self._awaits_first = False
        self.advance(reached.safe, reached.committed_called, actions)
