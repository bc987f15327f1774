"""Replicated state in the simulator: a replica goes wrong once, and no snapshot may have it."""

from __future__ import annotations

import random
from dataclasses import replace

from taskgraph.core.protocol.reasons import Disagreement
from taskgraph.ids import ReplicatedId


def with_replicas(plan):
    """Return a schedule in which some tasks have a replicated object, and the replica of one of them goes wrong."""
    rng = random.Random(f"replicas {plan.seed}")
    group = tuple(sorted(rng.sample(range(plan.tasks), rng.randint(min(2, plan.tasks), plan.tasks))))
    flips_at = -1 if plan.placement == "steps" else rng.randint(1, plan.epochs)
    return replace(plan, replicated=group, flips_at=flips_at, stateless=frozenset())


class ReplicaChecks:
    def __init__(self, world):
        self._world, self._id = world, ReplicatedId("model", world.schedule.replicated)

    def of(self, rank):
        return [self._id] if rank.state.keys() & set(self._id.group) else []

    def _is_wrong(self, rank):
        """Return True for the replica of the group's last task, from some boundary on, until the job goes back."""
        decision, group = rank.member.decision, self._id.group
        has_flipped = 0 <= self._world.schedule.flips_at <= rank.member.boundary and decision.generation == 0
        return has_flipped and group[-1] in rank.state and len(set(map(decision.layout.primary, group))) > 1

    def digests(self, rank):
        return {self._id: {"model.w": hash((rank.member.boundary, self._is_wrong(rank)))}}

    def saving(self, rank):
        if self._is_wrong(rank):
            self._world.checks.bad("a replica that differs is saved", f"on rank {rank.number}")

    def dispute(self, rank, action):
        decision = rank.member.decision
        if action.is_repeated or decision.generation:
            self._world.checks.bad("equal replicas disagree", action.why)
        rank.stride.ask_move(decision.generation, Disagreement(action.boundary, action.why))
