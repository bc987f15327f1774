"""Choose the primary and the backups of each task, at the start of a job and after a failure.

In this module, the *replicas* of a task are the ranks that hold it: its primary and its backups. To keep the work
independent of the number of tasks, consecutive tasks are placed together, as a *piece* (`weights.PIECES`).

At the start, the replicas of a task go to different hosts as long as unused hosts remain, and then to different ranks.

After a failure, each task goes to the first of these ranks whose host has the snapshot to resume from:

1. its primary, if that rank is alive,
2. a spare rank, which is one that runs no task,
3. a live backup,
4. the least loaded rank.

A task that has to be rebuilt needs no snapshot, so any host qualifies. If tasks have weights, the tasks of a dead rank
instead go to the ranks with the least work, among the hosts that have their snapshots. Missing backups are then
replaced, on unused hosts where possible.

Several hosts may share a physical *node*, as pods do in Kubernetes, and then fail together. The name of such a host
includes its node (`on_node`), and backups prefer another node to another host on the same node.

Backups stay within small groups of neighboring nodes (`BackupGroups`). If every node had backups on every other node,
the loss of any two nodes would lose some task.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence, Set
from dataclasses import field
from itertools import chain, pairwise

from taskgraph.config import Placement
from taskgraph.core.protocol.task_ranges import runs, spread, tasks_of
from taskgraph.core.protocol.weights import PIECES
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.ids import Host, Rank, TaskId

GROUP_NODES = 8
"""The minimum number of nodes in a backup group.

The rest of a group shares the work of a lost node, so with smaller groups a loss would slow the job down more.
"""

_ON = " on "


def on_node(host: Host, node: str | None) -> Host:
    """Return the name of `host` with its `node` appended, which marks it as failing together with that node."""
    return f"{host}{_ON}{node}" if node else host


def without_node(host: Host) -> str:
    """Return the name of a host without the suffix that `on_node` has added."""
    return host.partition(_ON)[0]


def node_of(host: Host) -> str:
    """Return the node of a host. A host whose name includes no node counts as a node of its own."""
    return host.rpartition(_ON)[2]


class Load:
    """Counts the replicas on a set of ranks, and keeps track of the least loaded ranks.

    Parameters
    ----------
    candidates
        The ranks, ascending.
    before
        The number of replicas that they have already.

    Attributes
    ----------
    of
        The number of replicas by rank.
    """

    def __init__(self, candidates: Iterable[Rank], before: Mapping[Rank, int] | None = None) -> None:
        self.of = {rank: before[rank] if before else 0 for rank in candidates}
        self._least: list[Rank] = []
        self._find_least()

    def add(self, rank: Rank) -> None:
        """Count one more replica on a rank."""
        at = bisect_left(self._least, rank)
        if self._least[at : at + 1] == [rank]:
            del self._least[at]
        self.of[rank] += 1
        if not self._least:
            self._find_least()

    def skip(self, node: str, host_of: Callable[[Rank], Host]) -> None:
        """If all least loaded ranks are on `node`, count a replica on each, so that other ranks get their turn."""
        if all(node_of(host_of(rank)) == node for rank in self._least):
            for rank in self._least[:]:
                self.add(rank)

    def _find_least(self) -> None:
        fewest = min(self.of.values(), default=0)
        self._least = [rank for rank, count in self.of.items() if count == fewest]

    def nearest(self, start: Rank, host_of: Callable[[Rank], Host], used: Set[Host], taken: Set[Rank]) -> Rank | None:
        """Return the first least loaded rank from `start` on, wrapping around, that is available. None if none is.

        A rank is available if it is not in `taken`, and its host is not in `used`.
        """
        first = bisect_left(self._least, start)
        for at in range(first, first + len(self._least)):
            rank = self._least[at % len(self._least)]
            if rank not in taken and host_of(rank) not in used:
                return rank
        return None


class BackupGroups:
    """Divides the nodes into groups of neighbors, and counts the replicas within each.

    Parameters
    ----------
    workers, candidates
        The ranks that may run tasks, and the ranks that may hold backups, both ascending. If the two sets lie on
        different nodes, each group gets an equal share of either set.
    before
        The number of replicas that the ranks have already.
    """

    def __init__(
        self,
        workers: Iterable[Rank],
        candidates: Iterable[Rank],
        host_of: Mapping[Rank, Host],
        backups: int,
        before: Mapping[Rank, int] | None = None,
    ) -> None:
        working, holding = _by_node(workers, host_of), _by_node(candidates, host_of)
        count = max(1, min(len(working), len(holding) // max(GROUP_NODES, 2 * (1 + backups))))
        self._loads = [Load(ranks, before) for ranks in _divided(holding, count)]
        self._of_worker = {rank: at for at, ranks in enumerate(_divided(working, count)) for rank in ranks}
        self._of_candidate = {rank: load for load in self._loads for rank in load.of}

    def of(self, primary: Rank) -> Load:
        """Return the load of the group of ranks that hold the backups for the tasks of `primary`."""
        return self._loads[self._of_worker[primary]]

    def __len__(self) -> int:
        return len(self._loads)

    def is_candidate(self, rank: Rank) -> bool:
        """Return True if a rank may hold backups."""
        return rank in self._of_candidate

    def add(self, rank: Rank) -> None:
        """Count one more replica on a rank."""
        if rank in self._of_candidate:
            self._of_candidate[rank].add(rank)


def _by_node(ranks: Iterable[Rank], host_of: Mapping[Rank, Host]) -> list[list[Rank]]:
    nodes: dict[str, list[Rank]] = {}
    for rank in ranks:
        nodes.setdefault(node_of(host_of[rank]), []).append(rank)
    return list(nodes.values())


def _divided(nodes: Sequence[Sequence[Rank]], count: int) -> list[list[Rank]]:
    """Split `nodes` into `count` groups of about equal size, and return the ranks of each group."""
    ends = [group * len(nodes) // count for group in range(count + 1)]
    return [sorted(chain.from_iterable(nodes[start:stop])) for start, stop in pairwise(ends)]


@dataclass(frozen=True, slots=True)
class Layout:
    """The assignment of tasks to ranks.

    Attributes
    ----------
    replicas
        For each task, the ranks that hold it, with the primary first.
    runs
        The same in run-length form: each range of consecutive tasks that have the same ranks, with these ranks.
    """

    replicas: tuple[tuple[Rank, ...], ...]
    runs: list[tuple[range, tuple[Rank, ...]]] = field(init=False, repr=False, compare=False)
    _primaries: Mapping[Rank, tuple[TaskId, ...]] = field(init=False, repr=False, compare=False)
    _backups: Mapping[Rank, tuple[TaskId, ...]] = field(init=False, repr=False, compare=False)

    def __post_init__(self) -> None:
        primaries: dict[Rank, list[range]] = {}
        backups: dict[Rank, list[range]] = {}
        object.__setattr__(self, "runs", runs(self.replicas))
        for tasks, ranks in self.runs:
            primaries.setdefault(ranks[0], []).append(tasks)
            for rank in ranks[1:]:
                backups.setdefault(rank, []).append(tasks)
        object.__setattr__(self, "_primaries", {rank: tasks_of(ranges) for rank, ranges in primaries.items()})
        object.__setattr__(self, "_backups", {rank: tasks_of(ranges) for rank, ranges in backups.items()})

    def primary(self, task: TaskId) -> Rank:
        """Return the rank that runs a task."""
        return self.replicas[task][0]

    def primaries_of(self, rank: Rank) -> tuple[TaskId, ...]:
        """Return the tasks that a rank runs."""
        return self._primaries.get(rank, ())

    def backups_of(self, rank: Rank) -> tuple[TaskId, ...]:
        """Return the tasks that a rank is a backup of."""
        return self._backups.get(rank, ())

    @property
    def primaries(self) -> tuple[Rank, ...]:
        """The rank that runs each task."""
        return spread((len(tasks), ranks[0]) for tasks, ranks in self.runs)

    @property
    def load(self) -> int:
        """The largest number of tasks that a rank runs."""
        return max(map(len, self._primaries.values()))

    def fewest_backups(self) -> int:
        """Return the smallest number of backups that a task has."""
        return min(len(ranks) for ranks in self.replicas) - 1


class Placed(NamedTuple):
    """The user's placement of the tasks: the rank and the weight of each (`taskgraph.core.protocol.weights.coarse`)."""

    primaries: tuple[Rank, ...] = ()
    weights: tuple[int, ...] = ()


def workers_among(ranks: int, backups: int, placement: Placement) -> int:
    """Return how many ranks of a new job run tasks. They are the lowest ranks."""
    return max(1, ranks // (1 + backups)) if placement == "dedicated" else ranks


def assign(
    num_tasks: int, hosts: Sequence[Host], backups: int, placement: Placement, primaries: Sequence[Rank] = ()
) -> Layout:
    """Lay out the tasks of a new job.

    Parameters
    ----------
    hosts
        The host of each rank, by rank.
    backups
        The desired number of backups per task. Tasks get fewer if there are too few ranks.
    placement
        ``"buddy"``: every rank runs tasks and backs up tasks of others. ``"dedicated"``: the first ``N // (1 +
        backups)`` ranks run tasks, the others only hold backups.
    primaries
        The primary of each task. If it is empty, the tasks are divided evenly among the ranks that run tasks.
    """
    ranks = range(len(hosts))
    workers = workers_among(len(hosts), backups, placement)
    pieces = min(num_tasks, PIECES * workers)
    candidates = ranks if placement != "dedicated" or workers == len(hosts) else ranks[workers:]
    groups = BackupGroups(ranks[:workers], candidates, {rank: hosts[rank] for rank in ranks}, backups)

    def with_backups(primary: Rank) -> tuple[Rank, ...]:
        load = groups.of(primary)
        # A node cannot back up its own tasks, so its load falls behind while they are placed. Without `skip`, it would
        # catch up by backing up the next node's tasks, and inherit too many if that node were lost.
        if len(groups) > 1:
            load.skip(node_of(hosts[primary]), hosts.__getitem__)
        chosen = _backups(primary, hosts, backups, load)
        for rank in chosen:
            groups.add(rank)
        return primary, *chosen

    if primaries:
        parts = runs((task * pieces // num_tasks, primary) for task, primary in enumerate(primaries))
        return Layout(spread((len(tasks), with_backups(primary)) for tasks, (_, primary) in parts))
    # Neighboring tasks get neighboring ranks: in blocks if there are more tasks than ranks, else spread out.
    replicas = [with_backups(piece * workers // pieces) for piece in range(pieces)]
    return Layout(tuple([replicas[task * pieces // num_tasks] for task in range(num_tasks)]))


def _backups(primary: Rank, hosts: Sequence[Host], wanted: int, load: Load) -> list[Rank]:
    """Choose up to `wanted` backups for a task of `primary`.

    Ranks on unused nodes and hosts are preferred, then the least loaded ranks, then the nearest ones after `primary`.
    """
    chosen: list[Rank] = []
    used = {hosts[primary]}
    while len(chosen) < wanted:
        best = _best_backup(primary, hosts, used, {primary, *chosen}, load)
        if best is None:
            break
        chosen.append(best)
        used.add(hosts[best])
    return chosen


def _best_backup(primary: Rank, hosts: Sequence[Host], used: Set[Host], taken: Set[Rank], load: Load) -> Rank | None:
    nodes = set(map(node_of, used))
    best = load.nearest(primary, lambda rank: node_of(hosts[rank]), nodes, taken)
    if best is not None:
        return best
    free = (rank for rank in load.of if rank not in taken)
    return min(
        free,
        key=lambda r: (node_of(hosts[r]) in nodes, hosts[r] in used, load.of[r], (r - primary) % len(hosts)),
        default=None,
    )


def relocate(
    before: Layout,
    host_of: Mapping[Rank, Host],
    holders: Sequence[Set[Host]],
    backups: int,
    placement: Placement,
    weights: Sequence[int] = (),
) -> Layout:
    """Lay out the tasks again after a failure.

    Parameters
    ----------
    before
        The layout of the previous generation.
    host_of
        The live ranks, with their hosts.
    holders
        For each task, the live hosts that hold the snapshot to resume from. A task without any is rebuilt.
    backups
        The desired number of backups per task. Tasks get fewer if there are too few ranks.
    weights
        The work of each task, or an empty sequence if it is not known.
    """
    size = -(-len(before.replicas) // (PIECES * len(host_of)))
    pieces = [
        (tasks[first : first + size], replicas, holding)
        for tasks, (replicas, holding) in runs(zip(before.replicas, holders, strict=True))
        for first in range(0, len(tasks), size)
    ]
    load = Counter(rank for _, replicas, _ in pieces for rank in replicas if rank in host_of)
    spares = [] if placement == "dedicated" else [rank for rank in host_of if not before.primaries_of(rank)]
    heirs = _heirs(pieces, weights, host_of) if weights and placement != "dedicated" else {}
    primaries = []
    for tasks, replicas, holding in pieces:
        idle_first = sorted(spares, key=lambda rank: rank not in replicas) if replicas[0] not in host_of else []
        primary = heirs[tasks] if tasks in heirs else new_primary([*idle_first, *replicas], host_of, holding, load)
        spares = [rank for rank in spares if rank != primary]
        if primary not in replicas:
            load[primary] += 1
        primaries.append(primary)
    working = frozenset(primaries) if placement == "dedicated" else frozenset()
    idle = (rank for rank in host_of if rank not in working)
    groups = BackupGroups(sorted(working or host_of), idle, host_of, backups, load)
    nodes = len(set(map(node_of, host_of.values())))
    after = []
    for (tasks, replicas, _), primary in zip(pieces, primaries, strict=True):
        kept = _kept(replicas, primary, host_of, nodes)
        while len(kept) <= backups and len(kept) < len(host_of):
            rank = _next_backup(kept, host_of, groups, load)
            kept.append(rank)
            load[rank] += 1
            groups.add(rank)
        after.append((len(tasks), tuple(kept[: backups + 1])))
    return Layout(spread(after))


def _heirs(
    pieces: Sequence[tuple[range, Sequence[Rank], Set[Host]]], weights: Sequence[int], host_of: Mapping[Rank, Host]
) -> dict[range, Rank]:
    """Return the new primary for each piece (range of tasks) whose primary has died.

    The pieces are assigned heaviest first, each to the rank with the least work among those that can restore it.
    """
    work = dict.fromkeys(host_of, 0)
    orphans = []
    for tasks, replicas, holding in pieces:
        weight = sum(weights[tasks.start : tasks.stop])
        if replicas[0] in host_of:
            work[replicas[0]] += weight
        else:
            orphans.append((weight, tasks, replicas, holding))
    heirs = {}
    for weight, tasks, replicas, holding in sorted(orphans, key=lambda orphan: -orphan[0]):
        able = (rank for rank, host in host_of.items() if not holding or host in holding)
        *_, heir = min((work[rank], rank not in replicas, rank) for rank in able)
        heirs[tasks] = heir
        work[heir] += weight
    return heirs


def new_primary(
    replicas: Sequence[Rank], host_of: Mapping[Rank, Host], holding: Set[Host], load: Mapping[Rank, int]
) -> Rank:
    """Choose the rank that runs a task, on one of the hosts that are `holding` its snapshot, if there are any.

    The ranks in `replicas` are tried first, in order. If none of them qualifies, the least loaded rank is chosen.
    """
    for rank in replicas:
        if rank in host_of and (not holding or host_of[rank] in holding):
            return rank
    candidates = [rank for rank in host_of if not holding or host_of[rank] in holding]
    return min(candidates, key=lambda rank: (load[rank], rank))


def _kept(replicas: Sequence[Rank], primary: Rank, host_of: Mapping[Rank, Host], nodes: int) -> list[Rank]:
    """Return `primary`, followed by the live `replicas` that remain backups.

    A replica is dropped if it shares a host with an earlier one. It is also dropped if it shares a node with an earlier
    one, unless all of the job's `nodes` are in use.
    """
    kept = [primary]
    used = {host_of[primary]}
    for rank in replicas:
        if rank in host_of and host_of[rank] not in used:
            used_nodes = set(map(node_of, used))
            if node_of(host_of[rank]) not in used_nodes or len(used_nodes) == nodes:
                kept.append(rank)
                used.add(host_of[rank])
    return kept


def _next_backup(
    kept: Sequence[Rank], host_of: Mapping[Rank, Host], groups: BackupGroups, load: Mapping[Rank, int]
) -> Rank:
    """Choose one more backup for a task that has the replicas `kept`.

    In order of importance, prefer a rank on an unused node or host, a rank that is dedicated to backups, a rank in the
    primary's group, and the least loaded rank.
    """
    used = {host_of[rank] for rank in kept}
    nodes = set(map(node_of, used))
    group = groups.of(kept[0])
    best = group.nearest(kept[0], lambda rank: node_of(host_of[rank]), nodes, set(kept))
    if best is not None:
        return best

    def drawbacks(rank: Rank) -> tuple[int, ...]:
        is_near = node_of(host_of[rank]) in nodes, host_of[rank] in used
        return *is_near, not groups.is_candidate(rank), rank not in group.of, load[rank], rank < kept[0], rank

    return min((rank for rank in host_of if rank not in kept), key=drawbacks)
