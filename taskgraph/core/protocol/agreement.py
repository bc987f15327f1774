"""Check that all replicas of a replicated object are equal before any of them is saved in a snapshot.

Each rank that runs tasks of the object's group has its own replica. If a faulty replica were saved, a restore or a
checkpoint could spread it.

Rule 1: no rank takes a snapshot of a boundary until all replicas have the same digests at that boundary (`may_save`). A
boundary at which the replicas differ therefore never becomes safe, is never restored and never reaches a checkpoint, so
the rest of the protocol can ignore disagreements.
Rule 2: if the replicas differ, the job rolls back to its newest snapshots. If they differ again before they have agreed
at the disputed boundary or a later one, the cause is not transient, and the job ends (`is_repeated`).
Rule 3: replicas are compared only after their epoch is committed. An invalid graph also makes replicas differ, and the
commit has to detect it first, so that the error names the real cause.

The digests travel up a tree of the ranks that have a replica, and the confirmation that they agree travels back down.
To the rest of the protocol, a rank that waits for the confirmation looks like a rank that waits for a free slot.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence

from taskgraph.core.protocol.checkpoints import few
from taskgraph.core.protocol.contacts import group_place
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.messages import Dispute, RankAction, Send, Topic
from taskgraph.core.protocol.tree import next_hop
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Rank, ReplicatedId, TaskId


class Variant(NamedTuple):
    """One state of a replicated object: the digest of each value in it, by path, and the ranks that have this state."""

    digests: Mapping[str, int]
    ranks: list[Rank]


def may_save(boundary: Epoch, agreed: Epoch) -> bool:
    """Return True if a snapshot of `boundary` may be taken. `agreed` is the newest boundary with equal replicas."""
    return boundary <= agreed


def is_repeated(disputed: Epoch, agreed: Epoch) -> bool:
    """Return True if a new disagreement ends the job, because the job has not got past the previous disagreement.

    `disputed` is the boundary of the previous disagreement, or -1. `agreed` is the newest boundary at which the
    replicas were equal.
    """
    return agreed < disputed


def not_replicated(task: TaskId, replicated: object) -> UsageError:
    """Return the error for a task that is in an object's group but has not called ``framework.replicated`` for it."""
    return UsageError(
        f"the replicated state {replicated} is missing in task {task}: call framework.replicated in the init of each "
        "task of the group, with the same among=, or leave this task out of among="
    )


def describe(variants: Sequence[Variant], decision: Decision) -> str:
    """Describe which values differ, and on which ranks. Ranks are blamed only if a majority agrees against them."""
    usual, *others = sorted(variants, key=lambda variant: -len(variant.ranks))
    paths = dict.fromkeys(
        path
        for other in others
        for path in {**usual.digests, **other.digests}
        if usual.digests.get(path) != other.digests.get(path)
    )
    odd = sorted(rank for other in others for rank in other.ranks)

    def named(ranks: Iterable[Rank]) -> str:
        return few([f"rank {rank} on host {decision.host_of[rank]}" for rank in ranks])

    if len(usual.ranks) > len(odd):
        return f"{few(paths)} of {named(odd)} differs from that of the other {len(usual.ranks)} ranks"
    return (
        f"{few(paths)} differs between {named(sorted(odd + usual.ranks))}, and there is no majority to tell which is "
        "wrong"
    )


class _Comparison:
    """One rank's share of the work of comparing the replicas of one object."""

    def __init__(self, replicated: ReplicatedId, decision: Decision, rank: Rank) -> None:
        self.id, self._decision = replicated, decision
        self.key = str(replicated), zlib.crc32(repr(replicated.group).encode())
        self.first_tasks = {decision.layout.primary(task): task for task in reversed(replicated.group)}
        self.place = group_place(decision, rank, replicated)
        self._variants: list[Variant] = []
        self._reports = 0

        # If any task of the group is restored from a snapshot, the replicas agreed at the resume boundary (rule 1).
        # They could not be compared there again, because that task takes no new snapshot of the boundary. Only if the
        # whole group is rebuilt is the boundary still to be compared.
        is_rebuilt = frozenset(decision.rebuild).issuperset(replicated.group)
        self.agreed = decision.boundary - is_rebuilt

    def send(self, rank: Rank, topic: Topic, *content: object) -> Send:
        return Send(rank, topic, json.dumps([self.key, *content]).encode())

    def report(self, boundary: Epoch, variants: Iterable[Variant]) -> list[RankAction]:
        """Add the variants of this rank or of a child's subtree.

        Once this rank and all its children have reported, send the variants to the parent. At the root of the tree,
        confirm the agreement or raise a `Dispute` instead.
        """
        for variant in variants:
            if (known := next((one for one in self._variants if one.digests == variant.digests), None)) is None:
                self._variants.append(variant)
            else:
                known.ranks.extend(variant.ranks)
        self._reports += 1
        if self._reports <= len(self.place.children):
            return []
        found, self._variants, self._reports = self._variants, [], 0
        if self.place.parent is not None:
            return [self.send(self.place.parent, Topic.DIGESTS, boundary, found)]
        if len(found) == 1:
            return self.agree(boundary)
        why = f"the replicas of {self.id.name!r} disagree before epoch {boundary}: {describe(found, self._decision)}"
        return [Dispute(boundary, why, is_repeated(self._decision.disputed, self.agreed))]

    def agree(self, boundary: Epoch) -> list[RankAction]:
        self.agreed = boundary
        return [self.send(child, Topic.AGREED, boundary) for child in self.place.children]


class ReplicaAgreement:
    """One rank's comparisons in one generation, one for each of the replicated `objects` that its tasks use."""

    def __init__(self, decision: Decision, rank: Rank, objects: Iterable[ReplicatedId] = ()) -> None:
        self._rank, self._live = rank, decision.live
        comparisons = (_Comparison(replicated, decision, rank) for replicated in objects)
        self._comparisons = {one.key: one for one in comparisons if len(one.first_tasks) > 1}
        self.reported: Epoch = -1

    def __bool__(self) -> bool:
        return bool(self._comparisons)

    def announce(self) -> list[RankAction]:
        """Return messages that announce each object to this rank's neighbors in the tree of that object.

        A neighbor that lacks the object raises an error, instead of leaving the others waiting for its digests. Such a
        neighbor does not know the group and receives nothing from its ranks, so these messages are relayed along the
        commit tree.
        """
        return [
            one.send(next_hop(self._live, self._rank, rank), Topic.REPLICATES, rank, one.first_tasks[rank])
            for one in self._comparisons.values()
            for rank in one.place.neighbors
        ]

    def awaited(self, boundary: Epoch) -> list[ReplicatedId]:
        """Return the objects whose replicas must still agree before this rank may take its snapshots of `boundary`."""
        return [one.id for one in self._comparisons.values() if not may_save(boundary, one.agreed)]

    def report(self, boundary: Epoch, digests: Mapping[ReplicatedId, Mapping[str, int]]) -> list[RankAction]:
        """Submit this rank's digests of the `awaited` objects for comparison."""
        self.reported = boundary
        own = [one for one in self._comparisons.values() if one.id in digests]
        return [action for one in own for action in one.report(boundary, [Variant(digests[one.id], [self._rank])])]

    def receive(self, topic: Topic, data: bytes) -> list[RankAction]:
        """Handle a message of a neighbor. Raises UsageError if it announces an object that this rank lacks."""
        (name, number), *content = json.loads(data)
        comparison = self._comparisons.get((name, number))
        if topic is Topic.REPLICATES:
            destination, task = content
            if destination != self._rank:
                return [Send(next_hop(self._live, self._rank, destination), topic, data)]
            if comparison is None:
                raise not_replicated(task, name)
            return []
        if comparison is None:  # the digests have overtaken the announcement, which will raise the error
            return []
        if topic is Topic.AGREED:
            return comparison.agree(content[0])
        return comparison.report(content[0], map(Variant._make, content[1]))
