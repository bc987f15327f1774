"""Fit the layout of a recovery into the memory of the remaining hosts.

`placement.relocate` distributes the work without knowing the sizes of the tasks. Its proposed layout is kept wherever
it fits. Memory is assigned in this order:

1. A task whose primary is alive stays on that rank.
2. The other tasks are placed next, the largest first. A task that does not fit on its proposed host goes to the host
   with the most free memory, among the hosts that can restore it.
3. Backups get the remaining memory, starting with the backups whose hosts already have a snapshot of the task. A backup
   that fits on no host is left out.

Only a commit frees snapshots, so all snapshots on a host count against its memory, even if the new layout has no use
for them. In this module, a *replica* of a task is its primary or one of its backups.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence, Set

from taskgraph.core.protocol.checkpoints import few
from taskgraph.core.protocol.inventory import HostInventory
from taskgraph.core.protocol.memory import Footprint, Usage
from taskgraph.core.protocol.placement import Layout
from taskgraph.core.protocol.snapshot_plan import ON_DISK
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Host, Rank, TaskId
from taskgraph.spelling import size


class Fitted(NamedTuple):
    """A layout that fits, and a warning for the user if backups had to be left out."""

    layout: Layout
    warning: str = ""


class NoRoom(NamedTuple):
    """A task that fits on no host, the bytes that it needs, and the most bytes that any eligible host has free."""

    task: TaskId
    needed: int
    left: int

    def __str__(self) -> str:
        return (
            f"the remaining hosts have no room for task {self.task}: it needs {size(self.needed)}, and those that "
            f"could take it over have at most {size(max(self.left, 0))} left"
        )


def primary_fits(left: int) -> bool:
    """Return True if a host may take over a task, given that it would have `left` bytes free afterwards."""
    return left >= 0


def backup_fits(left: int) -> bool:
    """Return True if a host may keep a backup, given that it would have `left` bytes free afterwards."""
    return left >= 0


def fitted(
    proposed: Layout,
    before: Layout,
    host_of: Mapping[Rank, Host],
    holders: Sequence[Set[Host]],
    inventories: Mapping[Host, HostInventory],
    footprint: Footprint | None,
) -> Fitted | NoRoom:
    """Return the layout `proposed`, adjusted to fit into each host's memory, or `NoRoom` if a task fits nowhere.

    Parameters
    ----------
    before, host_of, holders
        As for `placement.relocate`.
    inventories
        The snapshots that each live host holds.
    """
    if footprint is None or not footprint.sizes:
        return Fitted(proposed)
    packing = _Packing(footprint, host_of, inventories)
    tasks = range(len(proposed.replicas))

    def moves(task: TaskId) -> bool:
        return proposed.primary(task) != before.primary(task)

    for task in tasks:
        if not moves(task):
            packing.add(task, proposed.primary(task))
    for task in sorted(filter(moves, tasks), key=lambda task: -footprint.sizes[task].live):
        if (lack := packing.add_primary(task, proposed.primary(task), holders[task])) is not None:
            return lack

    backups = [(task, rank) for task in tasks for rank in proposed.replicas[task][1:]]
    backups.sort(key=lambda backup: not packing.held[host_of[backup[1]], backup[0]])
    lacking = {task for task, rank in backups if not packing.add_backup(task, rank)}
    layout = Layout(tuple(tuple(packing.replicas[task]) for task in tasks))
    if not lacking or footprint.slots == ON_DISK:
        return Fitted(layout)
    return Fitted(
        layout,
        f"the job continues with fewer backups of {len(lacking)} of its {len(tasks)} tasks ({few(lacking)}), because "
        "the remaining hosts have no room for them. If another host is lost, it may need a checkpoint",
    )


class _Packing:
    """The primaries and backups that have been placed so far, and the memory that they take on each host."""

    def __init__(
        self, footprint: Footprint, host_of: Mapping[Rank, Host], inventories: Mapping[Host, HostInventory]
    ) -> None:
        self._footprint, self._host_of = footprint, host_of
        self._usage = Usage(footprint, host_of)
        self._load = Counter[Rank]()
        self._ranks_of: dict[Host, list[Rank]] = {}
        for rank, host in host_of.items():
            self._ranks_of.setdefault(host, []).append(rank)
        self.replicas: list[list[Rank]] = [[] for _ in footprint.sizes]
        self.held = Counter(
            (host, task) for host, found in inventories.items() for some in found.snapshots for task in some.tasks
        )
        for (host, task), count in self.held.items():
            self._usage.add(host, 0, count * footprint.sizes[task].snapshot)

    def _hosts(self, task: TaskId) -> set[Host]:
        return {self._host_of[rank] for rank in self.replicas[task]}

    def _cost(self, task: TaskId, host: Host) -> tuple[int, int]:
        """Return the bytes of process memory and of snapshot slots that the next replica of `task` adds to `host`."""
        footprint, is_primary = self._footprint, not self.replicas[task]
        live, snapshot = footprint.sizes[task]
        slots = footprint.own_slots if is_primary else 0 if host in self._hosts(task) else footprint.slots
        is_built = is_primary or footprint.builds_backups
        return live if is_built else 0, max(slots - self.held[host, task], 0) * snapshot

    def _left(self, task: TaskId, host: Host) -> int:
        """Return the bytes that `host` would have free with the next replica of `task`; negative if it is too full."""
        return self._usage.left(host, *self._cost(task, host))

    def _roomiest(self, task: TaskId, hosts: Iterable[Host]) -> Rank:
        """Choose the host that would have the most free memory with `task`, and return its least loaded rank."""
        host = max(sorted(hosts), key=lambda host: self._left(task, host))
        return min(self._ranks_of[host], key=self._load.__getitem__)

    def add(self, task: TaskId, rank: Rank) -> None:
        """Place the next replica of `task` on `rank`. The first replica is the primary, and later ones are backups."""
        host = self._host_of[rank]
        self._usage.add(host, *self._cost(task, host))
        self._load[rank] += not self.replicas[task]
        self.replicas[task].append(rank)

    def add_primary(self, task: TaskId, rank: Rank, holding: Set[Host]) -> NoRoom | None:
        """Place the primary of `task` on `rank` or, if it does not fit there, on a host that can restore the task.

        `holding` contains the hosts with the task's snapshot. If it is empty, the task is rebuilt, which any host can
        do. Return `NoRoom` if the task fits on none of these hosts.
        """
        if not primary_fits(self._left(task, self._host_of[rank])):
            rank = self._roomiest(task, holding or self._ranks_of)
        host = self._host_of[rank]
        if not primary_fits(left := self._left(task, host)):
            needed = sum(self._cost(task, host))
            return NoRoom(task, needed, left + needed)
        self.add(task, rank)
        return None

    def add_backup(self, task: TaskId, rank: Rank) -> bool:
        """Place a backup of `task` on `rank`, or else on another host. Return False if it fits nowhere."""

        def fits(rank: Rank) -> bool:
            return rank not in self.replicas[task] and backup_fits(self._left(task, self._host_of[rank]))

        used = self._hosts(task)
        if self._host_of[rank] in used or not fits(rank):
            unused = self._ranks_of.keys() - used
            rank = self._roomiest(task, unused) if unused else rank
        is_placed = fits(rank)
        if is_placed:
            self.add(task, rank)
        return is_placed
