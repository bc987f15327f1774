"""Simulated checkpoints: written from snapshots that are kept for them, and stored where nothing is ever lost.

As in `taskgraph.core.checkpoints.writer`, all ranks know the first checkpoint boundary of a generation. Later ones
are requested, and a rank that receives the request too late makes the checkpoint fail. A file is written some time
after its boundary is safe, the manifest some time after the last file, and the key in etcd some time after that. The
writer may die between any two of these steps.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.checkpoints import Name, next_boundary
from taskgraph.core.protocol.decision import Decision
from tests.simulator.parts import Rank

if TYPE_CHECKING:
    from tests.simulator.world import World

RUN = "0" * 16


class Checkpoints:
    """The checkpoint store, and the ranks that write to it.

    Attributes
    ----------
    complete
        By name: state and `committed_called` of each task.
    """

    def __init__(self, world: World) -> None:
        self._world = world
        self._every = world.schedule.checkpoint_every
        self.complete: dict[Name, dict[int, tuple[int, int]]] = {}
        self._files: dict[Name, dict[int, tuple[int, int]]] = {}
        self._wanted: dict[int, Name] = {}
        self._written: set[tuple[int, Name]] = set()

    def adopted(self, rank: Rank, decision: Decision) -> None:
        """Set the first checkpoint boundary of a generation on a rank."""
        if self._every:
            self._want(rank, Name(next_boundary(decision.boundary, 0, self._every), RUN, decision.generation))

    def _want(self, rank: Rank, name: Name) -> None:
        if rank.runs and rank.member.generation == name.generation:
            self._wanted[rank.number] = name
            rank.host.held_back = name.boundary

    def recorded(self, rank: Rank, safe: int) -> None:
        """Write the files of a rank's tasks if the requested boundary is safe."""
        name = self._wanted.get(rank.number)
        if name is None or safe < name.boundary or (rank.number, name) in self._written:
            return
        self._written.add((rank.number, name))
        for task in self._decision(name).layout.primaries_of(rank.number):
            self._world.after(self._world.delay(), self._write, rank, name, task)

    def _decision(self, name: Name) -> Decision:
        return self._world.checks.decisions[name.generation]

    def _write(self, rank: Rank, name: Name, task: int) -> None:
        slot = rank.host.slots.get((task, name.boundary, name.generation))
        if not rank.runs or self._wanted.get(rank.number) != name:
            return
        root = self._world.ranks[self._decision(name).live[0]]
        is_too_late = slot is None or not slot.whole or not rank.host.has_pieces_of(slot)
        if is_too_late or self._world.rng.random() < 0.02:  # or the store is full
            self._world.stats["checkpoints failed"] += 1
            self._world.after(self._world.delay(2), self._ask, root, name)
            return
        files = self._files.setdefault(name, {})
        files[task] = (slot.value, slot.committed_called)
        if len(files) == self._world.schedule.tasks:
            self._world.after(self._world.delay(), self._finish, root, name)

    def _finish(self, root: Rank, name: Name) -> None:
        """Write the manifest, then record the checkpoint in etcd."""
        if not root.runs or root.sidecar is None or self._wanted.get(root.number) != name:
            return
        world = self._world
        self.complete[name] = self._files[name]
        world.log("checkpoint %s is complete", name)
        world.sidecars.transact(root.sidecar, etcd_keys.complete_checkpoint(name))
        world.after(world.delay(2), self._ask, root, name)

    def _ask(self, root: Rank, before: Name) -> None:
        """Request a checkpoint of the next boundary."""
        if not root.runs or self._wanted.get(root.number) != before:
            return
        name = before._replace(boundary=next_boundary(root.member.boundary, 1, self._every))
        for number in self._decision(name).live:
            self._world.after(self._world.delay(0.5), self._want, self._world.ranks[number], name)
