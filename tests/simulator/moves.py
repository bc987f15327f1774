"""The root asks for moves. Unlike a real one it does so at any moment, and whether that pays or not."""

from __future__ import annotations

import random
from typing import TYPE_CHECKING

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.member import RankPhase
from taskgraph.core.protocol.reasons import Rebalance
from tests.simulator.parts import Rank

if TYPE_CHECKING:
    from tests.simulator.world import World

MOST_REQUESTS = 8
"""A request that comes before the new backups have a copy only repeats the first step."""


class Moves:
    """The moves of a schedule."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._rng = random.Random(f"moves {world.schedule.seed}")
        self._wanted: Rebalance | None = None
        self._requests = 0

    def begin(self) -> None:
        """Let the root ask for a random layout."""
        decision, tasks = self._world.newest(), range(self._world.schedule.tasks)
        primaries = [self._rng.choice([decision.layout.primary(task), *decision.live]) for task in tasks]
        self._wanted = Rebalance(tuple(primaries), tuple(self._rng.randint(1, 9) for _ in tasks))
        self._ask(self._world.ranks[decision.live[0]], decision, self._wanted)

    def adopted(self, rank: Rank, decision: Decision) -> None:
        """Let the root ask again some time after a decision that has only prepared its move."""
        move = self._wanted
        if move is not None and rank.number == decision.live[0] and decision.is_move and not decision.warning:
            if move.primaries == decision.layout.primaries:
                self._world.stats["moves made"] += 1
            else:
                self._world.after(
                    self._rng.choice([1.0, 4.0, 10.0]) * self._rng.random(), self._ask, rank, decision, move
                )

    def _ask(self, root: Rank, decision: Decision, move: Rebalance) -> None:
        world = self._world
        is_current = root.runs and root.member.decision is decision and decision.host_of.keys() >= set(move.primaries)
        if is_current and root.member.phase not in (RankPhase.OVER, RankPhase.LEFT) and self._requests < MOST_REQUESTS:
            assert root.sidecar is not None
            self._requests += 1
            world.log("rank %d asks for the primaries %s", root.number, move.primaries)
            world.sidecars.obey(root.sidecar, root.sidecar.failover.ask_move(decision.generation, move))
