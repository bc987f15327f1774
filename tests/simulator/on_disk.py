"""Simulated snapshots on disk, as in `taskgraph.core.checkpoints.live_writer`.

A rank waits while a thread reads its live state, which takes some time. The store may fail or hang, and the rank stops
waiting after a while, or when its generation is over. The thread goes on all the same. The root also waits for the
files of the others, writes the manifest, and then the key in etcd. Any of them may die between two of these steps.
"""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING

from taskgraph.core.protocol import etcd_keys, on_disk
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.memory import Footprint
from taskgraph.core.protocol.messages import WriteCheckpoint
from taskgraph.core.protocol.rollback import has_effects
from taskgraph.core.protocol.snapshot_plan import ON_DISK
from tests.simulator.checkpoints import RUN
from tests.simulator.parts import Rank
from tests.simulator.schedules import Moment

if TYPE_CHECKING:
    from tests.simulator.world import World

TIMEOUT = 150.0


@dataclass(slots=True)
class Loan:
    """What a rank waits for."""

    name: Name
    action: WriteCheckpoint
    until: float
    is_abandoned: bool = False
    is_written: bool = False
    is_listed: bool = False
    is_complete: bool | None = None


class OnDisk:
    """The writers of all ranks."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._files: dict[Name, dict[int, tuple[int, int]]] = {}
        self._failed: set[Name] = set()

    def slots(self, rank: Rank) -> int:
        """Return the slots on which the ranks of a generation have agreed. The root publishes a choice of the disk."""
        world, decision = self._world, rank.member.decision
        assert decision is not None and rank.sidecar is not None
        if not world.schedule.is_on_disk(decision.generation):
            return world.schedule.slots
        if rank.number == decision.live[0] and world.schedule.footprint is None:
            world.sidecars.transact(rank.sidecar, etcd_keys.publish_footprint(Footprint(), decision.generation))
        return ON_DISK

    def write(self, rank: Rank, action: WriteCheckpoint) -> None:
        """Execute `WriteCheckpoint`."""
        world = self._world
        if not has_effects(rank.rollbacks.recording):
            rank.actions.extend(rank.member.written(is_complete=False))
            return
        loan = Loan(Name(action.boundary, RUN, rank.member.generation), action, world.now + TIMEOUT)
        scale = world.rng.choices([0.5, 60.0], [12, 1])[0]
        world.after(world.delay(scale), self._write_files, rank, loan)
        self._wait(loan, rank)
        world.happens(Moment.SNAPSHOT, rank)

    def _write_files(self, rank: Rank, loan: Loan) -> None:
        world, action = self._world, loan.action
        if not rank.runs or not on_disk.may_publish(is_abandoned=loan.is_abandoned):
            return
        loan.is_written = True
        if world.rng.random() < 0.03:  # the store is full
            self._failed.add(loan.name)
            return
        for task, called in zip(action.tasks, action.committed_called, strict=True):
            self._files.setdefault(loan.name, {})[task] = rank.state.get(task, 0), called
            world.checks.file_written(loan.name, task, rank.state.get(task, 0))
        world.happens(Moment.COPY, rank)

    def _wait(self, loan: Loan, rank: Rank) -> None:
        world, decision = self._world, rank.member.decision
        assert decision is not None
        is_root = rank.number == decision.live[0]
        if rank.abort > loan.name.generation or rank.offered is not None:
            loan.is_abandoned = True
        elif (loan.is_complete is not None or loan.name in self._failed) if is_root else loan.is_written:
            self._go_on(rank, loan)
        elif world.now > loan.until:
            self._failed.add(loan.name)
            self._go_on(rank, loan)
        else:
            if is_root and not loan.is_listed and len(self._files.get(loan.name, ())) == world.schedule.tasks:
                self._complete(rank, loan)
            world.main.later(rank, 1.0, partial(self._wait, loan))

    def _go_on(self, rank: Rank, loan: Loan) -> None:
        loan.is_abandoned = True
        self._world.stats["checkpoints on disk"] += bool(loan.is_complete)
        rank.actions.extend(rank.member.written(is_complete=bool(loan.is_complete)))

    def _complete(self, root: Rank, loan: Loan) -> None:
        world, name = self._world, loan.name
        assert root.sidecar is not None
        loan.is_listed = True
        world.checkpoints.complete[name] = self._files[name]
        world.log("checkpoint %s has its manifest", name)
        world.checks.listed(name, loan.action.exit_status)
        write = etcd_keys.complete_checkpoint(name, loan.action.exit_status)
        world.etcd.transact(root.sidecar, write, partial(setattr, loan, "is_complete"))
        world.happens(Moment.REFILLED, root)
