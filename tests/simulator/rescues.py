"""Simulated rescues: what the hosts would save if the launch ended at this moment, with or without one of them."""

from __future__ import annotations

from typing import TYPE_CHECKING

from taskgraph.core.protocol.history import in_current_history
from taskgraph.core.protocol.inventory import NO_END, SnapshotRange
from taskgraph.core.protocol.rescue import plan_rescue
from taskgraph.core.protocol.resume_after_relaunch import InheritedSnapshots
from tests.simulator.parts import Host, Slot

if TYPE_CHECKING:
    from tests.simulator.world import World

EVERY = 101
"""The number of events between two trials. They change nothing, and draw no random numbers."""


def try_rescue(world: World, turn: int) -> None:
    """Plan a rescue from the snapshots of the hosts, and check what it would write."""
    absent = turn % (len(world.hosts) + 1)
    hosts = {host.name: host for host in world.hosts if host.up and host.number != absent}
    if not hosts or world.schedule.tasks > 100:
        return
    held = {name: _held(world, host) for name, host in hosts.items()}
    plan = plan_rescue(held, world.schedule.tasks, world.schedule.lookahead, saves_end=(saves_end := turn % 3 == 2))
    if plan is None:
        return
    slots = []
    for task, writer in enumerate(plan.writers):
        found = [slot for slot in _restorable(hosts[writer]) if slot.id[:2] == (task, plan.boundary)]
        slots.append(max(found, key=lambda slot: slot.id.generation))  # as `SlotDir.find` chooses
    if not all(in_current_history(plan.boundary, slot.id.generation, dict(plan.history)) for slot in slots):
        world.checks.bad("a rescue writes a snapshot of an abandoned history", str(plan))
    if max(slot.id.exit_status for slot in slots) > (plan.exit_status if saves_end else NO_END):
        world.checks.bad("a rescue writes the boundary at which a task has ended the job, as if it went on", str(plan))
    world.checks.rescued(plan.boundary, [slot.value for slot in slots])
    world.stats["rescues"] += 1


def _restorable(host: Host) -> list[Slot]:
    return [slot for slot in host.whole() if host.has_pieces_of(slot)]


def _held(world: World, host: Host) -> InheritedSnapshots:
    slots = _restorable(host)
    newest = max((slot.id.generation for slot in slots), default=-1)
    history = tuple(
        (number, one.boundary) for number, one in sorted(world.checks.decisions.items()) if number <= newest
    )
    found = tuple(SnapshotRange(range(slot.id.task, slot.id.task + 1), *slot.id[1:]) for slot in slots)
    return InheritedSnapshots(found, host.commit_point, newest, history, host.entered)
