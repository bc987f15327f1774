"""Plan a move: a generation that begins without a death, in order to run tasks on other ranks.

A move follows the same procedure as a recovery. The hosts fence the old generation and publish their inventories of
snapshots, and the next decision contains the new layout. A move is therefore safe at any moment, and a death during a
move is handled like a death during a recovery. The rules:

1. A task moves only to a host that holds its snapshot. If any destination lacks one, no task moves yet. The decision
   only adds backups at the destinations, and the move is requested again once a later boundary is safe.
2. If a destination lacks only the newest snapshots, the job rolls back to an older boundary, but never below the safe
   one.
3. Nothing moves at the boundary at which the job ends.
4. A decision that follows a death does not carry out a move, and drops the backups that were added to prepare one.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

from taskgraph.config import Placement
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.placement import Layout, relocate
from taskgraph.core.protocol.reasons import Rebalance
from taskgraph.core.protocol.task_ranges import runs, spread, tasks_of
from taskgraph.core.protocol.weights import heaviest_load, onto_idle
from taskgraph.ids import Epoch, Host, Rank, TaskId


def has_snapshot(host: Host, holding: Set[Host]) -> bool:
    """Return True if a task can move to `host`, given the hosts that are `holding` its snapshot.

    If no host holds the snapshot, the task is rebuilt, which any host can do.
    """
    return not holding or host in holding


def may_move(exit_status: int) -> bool:
    """Return True unless the job ends at the boundary. There, ``exit`` may have run already, and would run twice."""
    return exit_status == NO_END


def oldest_for_move(safe: Epoch, resumed: Epoch) -> Epoch:
    """Return the oldest boundary to which a move may roll back. The current generation began at `resumed`."""
    return max(safe, resumed)


def is_ready(move: Rebalance, host_of: Mapping[Rank, Host], holders: Sequence[Set[Host]]) -> bool:
    """Return True if every task can move to its new rank. `holders` has the hosts with each task's snapshot."""
    wanted = runs(zip(move.primaries, holders, strict=True))
    return all(has_snapshot(host_of[rank], holding) for _, (rank, holding) in wanted)


def moved(
    before: Layout,
    move: Rebalance,
    host_of: Mapping[Rank, Host],
    holders: Sequence[Set[Host]],
    backups: int,
    placement: Placement,
) -> Layout:
    """Return the layout after a move or, if the move is not ready, a layout with backups at its destinations.

    The parameters other than `move` are the same as for `relocate`.
    """
    changes = runs(zip(before.replicas, move.primaries, strict=True))
    if not is_ready(move, host_of, holders):
        return Layout(spread((len(tasks), _with_backup(old, rank, host_of)) for tasks, (old, rank) in changes))
    # The old primary is listed last, so it becomes a backup only if the task would otherwise have too few.
    promoted = ((len(tasks), tuple(dict.fromkeys((rank, *old[1:], old[0])))) for tasks, (old, rank) in changes)
    return relocate(Layout(spread(promoted)), host_of, holders, backups, placement)


def taken_over(before: Decision, host_of: Mapping[Rank, Host]) -> tuple[TaskId, ...]:
    """Return `Decision.taken_over` for the generation after `before`, in which the ranks of `host_of` are alive."""
    orphans = tasks_of(tasks for tasks, ranks in before.layout.runs if ranks[0] not in host_of)
    return tuple(sorted({*before.taken_over, *orphans}))


def expected_relief(decision: Decision) -> tuple[Rank, ...] | None:
    """Return the rank of each task once idle ranks have relieved those that have taken tasks over, or None if none can.

    Every rank can tell this from the decision. The move itself is planned from measured times (`balance.Judge`).
    """
    if not (decision.taken_over and decision.idle) or decision.warning:  # a warning means that the hosts lack memory
        return None
    primaries = decision.layout.primaries
    weights = decision.weights or (1,) * len(primaries)
    after = onto_idle(primaries, weights, decision.taken_over, decision.idle)
    return after if heaviest_load(after, weights) < heaviest_load(primaries, weights) else None


def _with_backup(replicas: tuple[Rank, ...], rank: Rank, host_of: Mapping[Rank, Host]) -> tuple[Rank, ...]:
    return replicas if any(host_of[one] == host_of[rank] for one in replicas) else (*replicas, rank)
