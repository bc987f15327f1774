"""A move: a generation that begins without a death, to give tasks to other ranks.

It goes the way of a recovery. The hosts fence the old generation and publish their snapshots, and the next decision has
the new layout. So a move is safe at any moment, and a death within it is like one within a recovery. The rules:

1. A task moves only to a host that holds its snapshot. Otherwise the move only adds a backup there, and is asked for
   again once a later boundary is safe. All tasks move together.
2. For a host that lacks only the newest snapshots, the job resumes at an older boundary, but not below the safe one.
3. Nothing moves at the boundary at which the job ends.
4. A decision that follows a death does not move tasks, and drops the backups that a move has added.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence, Set

from taskgraph.config import Placement
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.placement import Layout, relocate
from taskgraph.core.protocol.reasons import Rebalance
from taskgraph.core.protocol.task_ranges import runs, spread
from taskgraph.ids import Epoch, Host, Rank


def has_snapshot(host: Host, holding: Set[Host]) -> bool:
    """Return True if a task can move to a host. One that no host holds is rebuilt, which any host can do."""
    return not holding or host in holding


def may_move(exit_status: int) -> bool:
    """Return True if tasks may move at a boundary. At the last one, ``exit`` may have been called already."""
    return exit_status == NO_END


def oldest_for_move(safe: Epoch, resumed: Epoch) -> Epoch:
    """Return the oldest boundary that a move may go back to, given the one that its generation has resumed from."""
    return max(safe, resumed)


def is_ready(move: Rebalance, host_of: Mapping[Rank, Host], holders: Sequence[Set[Host]]) -> bool:
    """Return True if every task can go to its rank, given the hosts that hold the snapshot to resume from."""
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
    """Return the layout after a move, or the one that prepares it. The other parameters are those of `relocate`."""
    changes = runs(zip(before.replicas, move.primaries, strict=True))
    if not is_ready(move, host_of, holders):
        return Layout(spread((len(tasks), _with_backup(old, rank, host_of)) for tasks, (old, rank) in changes))
    # The old primary comes last: it is a backup only if one is missing.
    promoted = ((len(tasks), tuple(dict.fromkeys((rank, *old[1:], old[0])))) for tasks, (old, rank) in changes)
    return relocate(Layout(spread(promoted)), host_of, holders, backups, placement)


def _with_backup(replicas: tuple[Rank, ...], rank: Rank, host_of: Mapping[Rank, Host]) -> tuple[Rank, ...]:
    return replicas if any(host_of[one] == host_of[rank] for one in replicas) else (*replicas, rank)
