"""How the ranks that hold replicas of one object check each other before a snapshot.

Rule 1: no rank writes a snapshot of a boundary before all replicas have the same digests there (`may_save`). So a
boundary at which they differ is never safe, restored or written to a checkpoint, and no other rule needs to know.
Rule 2: if they differ, the job goes back to its newest snapshots. If they differ again before they have agreed at that
boundary or a later one, the cause is no accident, and the job ends (`is_repeated`).
Rule 3: replicas are compared once their epoch is committed. A wrong graph makes them differ too, and has to be named.

The digests travel up a tree of the ranks that run tasks of the object's group, and the agreement comes down. To the
rest of the protocol, a rank that waits for it looks like one that waits for a free slot.
"""

from __future__ import annotations

import json
import zlib
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from taskgraph.core.protocol.checkpoints import few
from taskgraph.core.protocol.contacts import group_place
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.messages import Dispute, RankAction, Send, Topic
from taskgraph.core.protocol.tree import next_hop
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, Rank, ReplicatedId, TaskId


class Variant(NamedTuple):
    """The digest of each value within an object, by path, and the ranks whose replicas have these."""

    digests: Mapping[str, int]
    ranks: list[Rank]


def may_save(boundary: Epoch, agreed: Epoch) -> bool:
    """Return True if a snapshot of a boundary may be written, given the newest one at which the replicas agreed."""
    return boundary <= agreed


def is_repeated(disputed: Epoch, agreed: Epoch) -> bool:
    """Return True if a disagreement ends the job, given the boundaries of the last one and of the last agreement."""
    return agreed < disputed


def not_replicated(task: TaskId, replicated: object) -> UsageError:
    """Return the error for a task that belongs to the group of an object, and has not asked for it."""
    return UsageError(
        f"the replicated state {replicated} is missing in task {task}: call framework.replicated in the init of each "
        "task of the group, with the same among=, or leave this task out of among="
    )


def describe(variants: Sequence[Variant], decision: Decision) -> str:
    """Say which values differ, and where. Only a majority tells which replicas are wrong."""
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
    """The part of one rank for one object."""

    def __init__(self, replicated: ReplicatedId, decision: Decision, rank: Rank) -> None:
        self.id, self._decision = replicated, decision
        self.key = str(replicated), zlib.crc32(repr(replicated.group).encode())
        self.first_tasks = {decision.layout.primary(task): task for task in reversed(replicated.group)}
        self.place = group_place(decision, rank, replicated)
        self._variants: list[Variant] = []
        self._reports = 0

        # A task with a snapshot of the resume boundary proves that the replicas agreed there, and takes no other.
        is_rebuilt = frozenset(decision.rebuild).issuperset(replicated.group)
        self.agreed = decision.boundary - is_rebuilt

    def send(self, rank: Rank, topic: Topic, *content: object) -> Send:
        return Send(rank, topic, json.dumps([self.key, *content]).encode())

    def report(self, boundary: Epoch, variants: Iterable[Variant]) -> list[RankAction]:
        """Add the variants of this rank or of a child's subtree, and pass all on once they are complete."""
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
    """The comparisons of one rank in one generation, given the objects of the tasks that it runs."""

    def __init__(self, decision: Decision, rank: Rank, objects: Iterable[ReplicatedId] = ()) -> None:
        self._rank, self._live = rank, decision.live
        comparisons = (_Comparison(replicated, decision, rank) for replicated in objects)
        self._comparisons = {one.key: one for one in comparisons if len(one.first_tasks) > 1}
        self.reported: Epoch = -1

    def __bool__(self) -> bool:
        return bool(self._comparisons)

    def announce(self) -> list[RankAction]:
        """Tell the neighbors which objects they must have. A rank that lacks one would leave the others waiting.

        Such a rank does not know the group and does not listen to it, so these messages follow the commit tree.
        """
        return [
            one.send(next_hop(self._live, self._rank, rank), Topic.REPLICATES, rank, one.first_tasks[rank])
            for one in self._comparisons.values()
            for rank in one.place.neighbors
        ]

    def awaited(self, boundary: Epoch) -> list[ReplicatedId]:
        """Return the objects that keep this rank from taking its snapshots of a boundary."""
        return [one.id for one in self._comparisons.values() if not may_save(boundary, one.agreed)]

    def report(self, boundary: Epoch, digests: Mapping[ReplicatedId, Mapping[str, int]]) -> list[RankAction]:
        """Take the digests of the `awaited` objects on this rank."""
        self.reported = boundary
        own = [one for one in self._comparisons.values() if one.id in digests]
        return [action for one in own for action in one.report(boundary, [Variant(digests[one.id], [self._rank])])]

    def receive(self, topic: Topic, data: bytes) -> list[RankAction]:
        """Handle a message of a neighbor. Raises UsageError if this rank lacks its object."""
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
