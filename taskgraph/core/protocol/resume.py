"""Choose the boundary at which a job resumes after a failure, and build the decision for the next generation.

The job resumes at the newest boundary for which every task has a snapshot on a live host. Such a boundary is called a
*cut*, and a task is *held* at a boundary if its state there can be restored. The rules:

1. Only snapshots of the current history count.
2. Until a later boundary is safe, every task is held at the job's first boundary, because `init` or the checkpoint that
   the job started from can rebuild that state.
3. A task is lost when the hosts of its primary and all its backups are dead, even if another host has an older
   snapshot. The only hosts that knew of later commits may be among the dead. Resuming may then undo committed epochs,
   and the decision reports this.
4. A task without protected state needs no snapshot. It is held at every boundary up to the newest one that is known to
   be safe.
5. Every task is held at the boundary of a complete checkpoint.
6. The job never resumes after an uncommitted epoch, because an epoch's graph is validated only with its commit. All
   tasks may already have a snapshot of the boundary after such an epoch.

For speed, consecutive tasks with the same ranks and the same snapshots are handled together, as a *group*.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterable, Mapping, Set
from dataclasses import field, replace
from functools import partial
from itertools import pairwise

from taskgraph.config import Placement
from taskgraph.core.protocol.checkpoints import Name, few
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import STOPPED_EARLY, Ending
from taskgraph.core.protocol.fitting import Fitted, NoRoom, fitted
from taskgraph.core.protocol.history import History, current_of, in_current_history, still_true
from taskgraph.core.protocol.inventory import NO_END, CommitPoint, HostInventory, SnapshotRange
from taskgraph.core.protocol.memory import Footprint
from taskgraph.core.protocol.moves import is_ready, may_move, moved, oldest_for_move, taken_over
from taskgraph.core.protocol.placement import Layout, relocate
from taskgraph.core.protocol.reasons import Disagreement, Reason, Rebalance, ReplayRun, Retry, Shorten
from taskgraph.core.protocol.snapshot_plan import ON_DISK
from taskgraph.core.protocol.strides import Repeat, known_committed
from taskgraph.core.protocol.task_ranges import spread, tasks_of, to_ranges
from taskgraph.core.protocol.tombstone import CallsDone
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Host, Rank, TaskId


@dataclass(frozen=True, slots=True, kw_only=True)
class Resume:
    """The boundary to resume from, and what follows from it.

    Attributes
    ----------
    boundary
        The boundary to resume from, or None if there is none at which every task is held.
    holders, rebuild, checkpoint, safe, committed_called, calls_done, exit_status, undoes
        As in `Decision`.
    lost
        The tasks whose primary and backups were all on hosts that are now dead (rule 3).
    missing
        If `boundary` is None, the tasks whose missing snapshots prevent a resume.
    why
        An explanation of the outcome, for the log, the command line and test failures.
    """

    boundary: Epoch | None
    holders: tuple[frozenset[Host], ...] = ()
    rebuild: tuple[TaskId, ...] = ()
    checkpoint: Name | None = None
    safe: Epoch
    committed_called: Epoch
    calls_done: tuple[tuple[TaskId, int], ...] = ()
    exit_status: int = NO_END
    undoes: bool = False
    lost: tuple[TaskId, ...] = ()
    missing: tuple[TaskId, ...] = ()
    why: str


def is_lost(layout_hosts: Set[Host], live: Set[Host]) -> bool:
    """Return True if none of the hosts of a task's primary and backups is alive."""
    return not layout_hosts & live


def first_is_held(safe: Epoch, first: Epoch) -> bool:
    """Return True if every task counts as held at the boundary `first`, where the job started (rule 2)."""
    return safe <= first


def newest_committed(before: Decision, inventories: Iterable[HostInventory], safe: Epoch) -> Epoch:
    """Return the boundary after the last epoch that is known to be committed."""
    known = (
        max(known_committed(inventory.entered, before.lookahead), inventory.commit_point.end_boundary)
        for inventory in inventories
    )
    return max(before.boundary, safe, *known)


def resume(
    before: Decision,
    inventories: Mapping[Host, HostInventory],
    history: History,
    checkpoint: Name | None = None,
    below: Epoch | None = None,
    *,
    is_on_disk: bool = False,
) -> Resume:
    """Choose the boundary to resume from, given the inventories of all live hosts.

    Parameters
    ----------
    checkpoint
        The newest complete checkpoint.
    below
        If given, ignore the snapshots of this and all later boundaries.
    is_on_disk
        Whether the job keeps its snapshots on disk, in which case losing hosts does not lose any task.
    """
    if checkpoint is not None and not counts(checkpoint, history):
        checkpoint = None
    safe, committed_called = _newest_commit(before, inventories, history)
    if checkpoint is not None:
        safe = max(safe, checkpoint.boundary)
    held = _held(before, inventories, history)
    lost = tasks_of(group.tasks for group in held if is_lost(before.hosts_of(group.tasks[0]), inventories.keys()))
    lost = () if is_on_disk else lost
    committed = newest_committed(before, inventories.values(), safe)
    cuts = _Cuts(before, held, safe, committed if below is None else min(committed, below - 1))
    boundary = newer(cuts.newest(safe), checkpoint)
    if boundary is None:
        return _no_cut(held, cuts.candidates, lost, safe, committed_called)
    rebuild = tasks_of(group.tasks for group in held if boundary not in group.snapshots)
    # If only tasks without protected state keep the job from resuming later, epochs after `boundary` may have been
    # committed, and are undone.
    beyond = not is_on_disk and cuts.newest(max(cuts.candidates)) != boundary
    undoes = beyond or may_undo(boundary, safe, before, [task for task in lost if task not in before.stateless])
    source = checkpoint if checkpoint is not None and checkpoint.boundary == boundary else None
    num_tasks = len(before.layout.replicas)
    why = f"boundary {boundary} is available for all {num_tasks} tasks" + _caveats(rebuild, source, lost, undoes)
    return Resume(
        boundary=boundary,
        holders=spread((len(group.tasks), frozenset(group.snapshots.get(boundary, {}))) for group in held),
        rebuild=rebuild,
        checkpoint=source,
        safe=min(safe, boundary),
        committed_called=min(committed_called, boundary),
        calls_done=_calls_done(boundary, held),
        exit_status=_exit_status(boundary, held, inventories, history),
        undoes=undoes,
        lost=lost,
        why=why,
    )


@dataclass(frozen=True, slots=True)
class _Group:
    """Consecutive tasks that have the same primary, backups and snapshots.

    Attributes
    ----------
    is_stateless
        Whether the tasks have no protected state.
    snapshots
        The valid snapshots by boundary and host.
    """

    tasks: range
    is_stateless: bool
    snapshots: dict[Epoch, dict[Host, SnapshotRange]] = field(default_factory=dict)


class _Cuts:
    """Finds the cuts up to `committed`: the boundaries at which every task is held."""

    def __init__(self, before: Decision, held: list[_Group], safe: Epoch, committed: Epoch) -> None:
        found = {boundary for group in held for boundary in group.snapshots} | {before.first, safe}
        self.candidates = {boundary for boundary in found if boundary <= committed}
        self._first = before.first
        self._held = held
        self._from_start = first_is_held(safe, before.first)

    def has(self, group: _Group, boundary: Epoch, limit: Epoch) -> bool:
        """Return True if the tasks of `group` are held at `boundary`. Stateless tasks are held up to `limit`."""
        return (
            boundary in group.snapshots
            or (self._from_start and boundary == self._first)
            or (group.is_stateless and boundary <= limit)
        )

    def newest(self, limit: Epoch) -> Epoch | None:
        """Return the newest boundary at which all tasks are held, or None. `limit` is as for `has`."""
        return max((b for b in self.candidates if all(self.has(group, b, limit) for group in self._held)), default=None)


def counts(checkpoint: Name, history: History) -> bool:
    """Return True if a checkpoint belongs to the current history."""
    return in_current_history(checkpoint.boundary, checkpoint.generation, history)


def newer(cut: Epoch | None, checkpoint: Name | None) -> Epoch | None:
    """Return the newer of two boundaries: the `cut` that is available in memory, and the boundary of `checkpoint`."""
    if checkpoint is None or (cut is not None and cut >= checkpoint.boundary):
        return cut
    return checkpoint.boundary


def may_undo(boundary: Epoch, safe: Epoch, before: Decision, lost: Iterable[TaskId]) -> bool:
    """Return True if resuming from `boundary` may undo committed epochs."""
    return any(True for _ in lost) or boundary < safe or boundary < before.boundary


def _newest_commit(
    before: Decision, inventories: Mapping[Host, HostInventory], history: History
) -> tuple[Epoch, Epoch]:
    """Return the newest boundary known to be safe, and the one up to which ``committed`` has been called."""
    safe, committed_called = before.safe, before.committed_called
    for inventory in inventories.values():
        commit_point = inventory.commit_point
        safe = max(safe, still_true(commit_point.safe, commit_point.generation, history))
        committed_called = max(
            committed_called, still_true(commit_point.committed_called, commit_point.generation, history)
        )
    return safe, committed_called


def _held(before: Decision, inventories: Mapping[Host, HostInventory], history: History) -> list[_Group]:
    """Return all tasks in groups, ascending, with their valid snapshots."""
    current = {host: current_of(inventory.snapshots, history) for host, inventory in inventories.items()}
    alike = [tasks for tasks, _ in before.layout.runs]
    alike += to_ranges(sorted(before.stateless))
    alike += [snapshots.tasks for found in current.values() for snapshots in found]
    starts = sorted({end for tasks in alike for end in (tasks.start, tasks.stop)})
    held = [_Group(range(start, stop), start in before.stateless) for start, stop in pairwise(starts)]
    for host, found in current.items():
        for snapshots in found:
            first, last = bisect_left(starts, snapshots.tasks.start), bisect_left(starts, snapshots.tasks.stop)
            for group in held[first:last]:
                group.snapshots.setdefault(snapshots.boundary, {})[host] = snapshots
    return held


def _calls_done(boundary: Epoch, held: list[_Group]) -> tuple[tuple[TaskId, int], ...]:
    """Return, for each task, how many of the pending ``on_commit`` calls in its snapshot of `boundary` have run.

    The result is the maximum over all hosts, because the task may resume on another host than the one that ran the
    calls. Tasks with a count of 0 are omitted.
    """
    made: list[tuple[TaskId, int]] = []
    for group in held:
        calls_done = max((snapshots.calls_done for snapshots in group.snapshots.get(boundary, {}).values()), default=0)
        if calls_done:
            made += [(task, calls_done) for task in group.tasks]
    return tuple(made)


def furthest(calls_done: Iterable[tuple[TaskId, int]]) -> CallsDone:
    """Return the highest count of each task."""
    return tuple(dict(sorted(calls_done)).items())


def _exit_status(
    boundary: Epoch, held: list[_Group], inventories: Mapping[Host, HostInventory], history: History
) -> int:
    """Return the status of the job if it ends at `boundary`, because a task requested it or a commit recorded it."""
    requested = [snapshots.exit_status for group in held for snapshots in group.snapshots.get(boundary, {}).values()]
    return max(
        [
            NO_END,
            *requested,
            *(_recorded_exit_status(inventory.commit_point, boundary, history) for inventory in inventories.values()),
        ]
    )


def _recorded_exit_status(commit_point: CommitPoint, boundary: Epoch, history: History) -> int:
    is_recorded = commit_point.end_boundary == boundary and in_current_history(
        boundary, commit_point.generation, history
    )
    return commit_point.exit_status if is_recorded else NO_END


def _caveats(rebuild: tuple[TaskId, ...], source: Name | None, lost: tuple[TaskId, ...], undoes: bool) -> str:
    parts = []
    if rebuild:
        parts.append(f"tasks {few(rebuild)} rebuilt" + (f" from checkpoint {source}" if source else ""))
    if lost:
        parts.append(f"every host that held tasks {few(lost)} is gone")
    if undoes:
        parts.append("committed epochs may be undone")
    return "".join(f"; {part}" for part in parts)


def _no_cut(
    held: list[_Group],
    candidates: set[Epoch],
    lost: tuple[TaskId, ...],
    safe: Epoch,
    committed_called: Epoch,
) -> Resume:
    """Return the result for the case that no boundary is common to all tasks.

    The result blames the tasks that have no snapshot at all. If every task has one, it blames the tasks that lack the
    boundary which most tasks have.
    """
    nothing = tasks_of(group.tasks for group in held if not group.snapshots)
    best = max(candidates, key=lambda b: sum(len(group.tasks) for group in held if b in group.snapshots))
    lacking = nothing or tasks_of(group.tasks for group in held if best not in group.snapshots)
    why = f"no boundary is available for every task; snapshots of tasks {few(lacking)} are missing"
    return Resume(
        boundary=None, safe=safe, committed_called=committed_called, undoes=True, lost=lost, missing=lacking, why=why
    )


def decide(
    before: Decision,
    dead: Set[Rank],
    inventories: Mapping[Host, HostInventory],
    history: History,
    *,
    backups: int,
    placement: Placement,
    by: str,
    checkpoint: Name | None = None,
    checkpoint_status: int = NO_END,
    reason: Reason | None = None,
    footprint: Footprint | None = None,
    has_store: bool = False,
    calls_done: Iterable[tuple[TaskId, int]] = (),
) -> Decision | Ending:
    """Propose the generation after `before`.

    Parameters
    ----------
    dead
        Every rank that has a tombstone.
    inventories
        The inventory of every live host.
    history
        The resume boundaries of all generations up to `before`.
    by
        The sidecar that decides.
    checkpoint
        The newest complete checkpoint that the sidecar knows, or None.
    checkpoint_status
        The `Manifest.exit_status` of that checkpoint.
    reason
        Why a rank has asked for this generation, or None.
    footprint
        The sizes of the tasks and the free space of the hosts, or None if the tasks fit anywhere.
    has_store
        Whether the job has a checkpoint store, even if it has not written a checkpoint yet.
    calls_done
        The `Tombstone.calls_done` of the ranks that have died since `before`.

    Returns
    -------
    Decision or Ending
        An `Ending` if neither the snapshots nor a checkpoint can restore all tasks, or if the tasks do not fit on the
        remaining hosts.
    """
    host_of = {rank: host for rank, host in before.host_of.items() if rank not in dead}
    live = {host: inventories[host] for host in dict.fromkeys(host_of.values())}
    # A checkpoint is outside the current history if a decision that did not know of it rolled back past it.
    if checkpoint is None or not counts(checkpoint, history):
        checkpoint, checkpoint_status = before.checkpoint, NO_END
    is_on_disk = footprint is not None and footprint.slots == ON_DISK
    find = partial(resume, before, live, history, checkpoint, is_on_disk=is_on_disk)
    found = find()
    if found.boundary is None:
        return _ending_with_lost_state(before, found, dead, backups, has_store=has_store)
    newly_dead = tuple(rank for rank in before.live if rank in dead)
    if newly_dead:
        found = _with_record(found, before, live.values(), find)
    weights = reason.weights if isinstance(reason, Rebalance) else before.weights
    # If the job ends at a checkpoint's boundary, there may be no slot that records the exit status.
    if found.checkpoint is not None:
        known = before.exit_status if found.boundary == before.boundary else NO_END
        found = replace(found, exit_status=max(found.exit_status, checkpoint_status, known))

    def fit(layout: Layout, resumed: Resume) -> Fitted | NoRoom:
        return fitted(layout, before.layout, host_of, resumed.holders, live, footprint)

    placed = fit(relocate(before.layout, host_of, found.holders, backups, placement, weights), found)
    if isinstance(reason, Rebalance) and not newly_dead and may_move(found.exit_status):
        for_move = _for_move(reason, found, before, find)
        wanted = moved(before.layout, reason, host_of, for_move.holders, backups, placement)
        after = fit(wanted, for_move)
        if isinstance(after, Fitted) and not after.warning and after.layout.primaries == wanted.primaries:
            placed, found = after, for_move
        elif isinstance(placed, Fitted):
            placed = placed._replace(warning="no task moves to another rank, because the hosts have no room for that")
    if isinstance(placed, NoRoom):
        return _ending_without_space(before, placed, can_resume=has_store or checkpoint is not None)
    assert found.boundary is not None
    # A host that has taken over a task has not recorded the calls that were made before, until it makes one itself.
    earlier = before.calls_done if found.boundary == before.boundary else ()
    return Decision(
        generation=before.generation + 1,
        host_of=host_of,
        layout=placed.layout,
        weights=weights,
        taken_over=taken_over(before, host_of),
        is_move=not newly_dead,
        reason=reason,
        lookahead=reason.lookahead if isinstance(reason, Shorten) else before.lookahead,
        repeat=reason if isinstance(reason, Repeat) else before.repeat,
        disputed=max(before.disputed, reason.boundary) if isinstance(reason, Disagreement) else before.disputed,
        retry=reason._replace(boundary=found.boundary) if isinstance(reason, Retry) else before.retry,
        recording=reason if isinstance(reason, ReplayRun) else before.recording,
        boundary=found.boundary,
        holders=found.holders,
        rebuild=found.rebuild,
        checkpoint=found.checkpoint if found.rebuild else None,
        safe=found.safe,
        committed_called=found.committed_called,
        calls_done=furthest((*found.calls_done, *earlier, *calls_done)),
        first=before.first,
        stateless=before.stateless,
        exit_status=found.exit_status,
        undoes=found.undoes,
        dead=newly_dead,
        gone=(*before.gone, *newly_dead),
        why=found.why,
        warning=placed.warning,
        by=by,
    )


def _with_record(
    newest: Resume, before: Decision, inventories: Collection[HostInventory], below: Callable[[Epoch], Resume]
) -> Resume:
    """Return the resume point that the hosts prefer, if the epoch after the `newest` has no complete record yet."""
    older, newer = max(inventory.preferred for inventory in inventories)
    is_begun = newer == newest.boundary == newest_committed(before, inventories, newest.safe)
    if not is_begun or older < before.boundary or newest.exit_status != NO_END or newest.undoes:
        return newest
    found = below(older + 1)
    is_held = found.boundary == older and found.checkpoint is None and found.rebuild == newest.rebuild
    return replace(found, undoes=False, why=f"boundary {older} has a record of its next epoch") if is_held else newest


def _for_move(move: Rebalance, newest: Resume, before: Decision, below: Callable[[Epoch], Resume]) -> Resume:
    """Return the newest resume point from which all tasks can move to their new ranks, or `newest` if there is none.

    ``below(boundary)`` returns the newest resume point that uses only snapshots older than `boundary`.
    """
    found, oldest = newest, oldest_for_move(newest.safe, before.boundary)
    while found.boundary is not None and found.boundary >= oldest:
        if is_ready(move, before.host_of, found.holders):
            return replace(found, why=move.why)
        # `below` returns the same boundary again if a checkpoint provides it. There is nothing older to try then.
        if found.boundary == oldest or (older := below(found.boundary)).boundary == found.boundary:
            break
        found = older
    return newest


def _ending_without_space(before: Decision, lack: NoRoom, *, can_resume: bool) -> Ending:
    """Return the ending of a job whose tasks do not fit on the remaining hosts. A supervisor may find more hosts.

    No state is lost: either the job has a checkpoint, or the remaining hosts have a snapshot of every task, which the
    rescue writes to the store.
    """
    hosts = len(before.ranks_of)
    message = f"{lack}. The job needs {hosts} hosts{' to resume' if can_resume else ''}"
    return Ending(status=STOPPED_EARLY if can_resume else 1, message=message, lost=True, hosts_needed=hosts)


def _ending_with_lost_state(
    before: Decision, found: Resume, dead: Set[Rank], backups: int, *, has_store: bool
) -> Ending:
    """Return the ending of a job that has lost state. It names a lost task, its dead ranks, and options that help."""
    task = min(found.lost or found.missing, key=lambda one: dead.isdisjoint(before.layout.replicas[one]))
    replicas = before.layout.replicas[task]
    ranks = [str(rank) for rank in replicas if rank in dead]
    holders = f"rank{'s' if len(ranks) > 1 else ''} {', '.join(ranks)}" if ranks else "ranks that died earlier"
    room = "" if len(replicas) > backups else f" (room for only {len(replicas) - 1})"
    others = ", no other rank had received a copy yet" if len(ranks) < len(replicas) else ""
    message = (
        f"all copies of task {task} are lost: {holders} held it with backups={backups}{room}{others}, and there is no "
        f"complete checkpoint ({found.why}); to survive this, use backups={backups + 1} on at least {backups + 2} "
        f"hosts, or {checkpoint_advice(has_store=has_store)}"
    )
    return Ending(status=1, message=message, task=task, lost=True)


def checkpoint_advice(*, has_store: bool) -> str:
    """Return the option with which a job that has lost state would have had a checkpoint."""
    return "a shorter checkpoint_every=" if has_store else "checkpoint=..."
