"""Choose where a relaunched job resumes, from the snapshots that its hosts still hold from earlier attempts.

The decisions of those attempts are not available, so the history has to be recovered from the snapshots themselves.

1. Each snapshot records the history of its generation. The history of the highest generation is used. If a later
   generation left no snapshot, it cannot have committed anything beyond that history.
2. A job without snapshots or a checkpoint starts from scratch only if no earlier attempt can have committed an epoch.
3. A checkpoint takes precedence if it is newer than the best boundary in memory.
4. Tasks are laid out as in a new job. If the host of a task lacks the task's snapshot, a host that has it sends it
   there (`handovers`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import replace

from taskgraph.core.protocol.attempts import first_generation
from taskgraph.core.protocol.decision import Decision, initial_decision
from taskgraph.core.protocol.inventory import CommitPoint, HostInventory, SnapshotRange
from taskgraph.core.protocol.placement import Layout
from taskgraph.core.protocol.resume import resume
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Generation, Host, Rank, TaskId

Pairs = tuple[tuple[Generation, Epoch], ...]


@dataclass(frozen=True, slots=True)
class InheritedSnapshots:
    """The snapshots that one host holds of earlier attempts.

    Attributes
    ----------
    snapshots, commit_point, entered
        As in `HostInventory`.
    generation
        The newest generation that wrote one of the snapshots, or -1 if there are none.
    history
        The (generation, resume boundary) pairs that are recorded in a snapshot of that generation.
    """

    snapshots: tuple[SnapshotRange, ...]
    commit_point: CommitPoint
    generation: Generation = -1
    history: Pairs = ()
    entered: Epoch = -1


@dataclass(frozen=True, slots=True)
class StateLost:
    """The job cannot resume. `why` is the reason."""

    why: str


def first_decision_after_relaunch(
    attempt: int,
    host_of: Mapping[Rank, Host],
    layout: Layout,
    inherited: Mapping[Host, InheritedSnapshots],
    *,
    had_begun: bool,
    checkpoint: Epoch | None = None,
    lookahead: int = 0,
    below: Epoch | None = None,
) -> Decision | StateLost | None:
    """Return the first decision of a relaunched attempt.

    Parameters
    ----------
    attempt
        The number of the attempt, at least 1.
    host_of, layout
        The current ranks, and the layout that a new job would have on them.
    inherited
        The snapshots of each host. Hosts without any are left out.
    had_begun
        Whether an earlier attempt may have committed an epoch.
    checkpoint
        The boundary of the newest complete checkpoint, or None.
    lookahead
        As in `Decision`.
    below
        If given, ignore the snapshots of this and all later boundaries.

    Returns
    -------
    Decision, StateLost or None
        None if the attempt should start like a first attempt, from the checkpoint if there is one.
    """
    if not inherited:
        return _without_snapshots(had_begun, checkpoint, "no host holds a snapshot of an earlier attempt")
    history = max(inherited.values(), key=lambda some: some.generation).history
    before = replace(_stand_in_decision(attempt, host_of, layout, history), lookahead=lookahead)
    inventories = {host: _inventory(host, inherited.get(host)) for host in before.ranks_of}
    found = resume(before, inventories, dict(history), below=below)
    if found.boundary is None:
        return _without_snapshots(True, checkpoint, found.why)
    if checkpoint is not None and found.boundary < checkpoint:
        return None
    return Decision(
        generation=first_generation(attempt),
        host_of=before.host_of,
        layout=layout,
        lookahead=lookahead,
        boundary=found.boundary,
        holders=found.holders,
        rebuild=found.rebuild,
        safe=found.safe,
        committed_called=found.committed_called,
        calls_done=found.calls_done,
        exit_status=found.exit_status,
        undoes=found.undoes,
        earlier=history,
        why=found.why,
        by="start",
    )


def handovers(decision: Decision) -> tuple[Decision, dict[TaskId, Rank]]:
    """Plan the transfer of snapshots to the hosts that run their tasks but lack them.

    The work is divided evenly among the hosts that hold a snapshot, and the ranks of each host take turns.

    A transferred task is marked as rebuilt, so that its new rank takes a snapshot of it and sends copies to the backups
    that lack one. That rank has no older snapshots of the task, so it would not wait for the slots that older snapshots
    still occupy on the backups. The resume boundary is therefore declared safe, which frees those slots.

    Returns
    -------
    tuple
        The updated decision, and the sending rank for each task whose snapshot is transferred.
    """
    senders, sent = {}, dict.fromkeys(decision.ranks_of, 0)
    for task, hosts in enumerate(decision.holders):
        if hosts and decision.host_of[decision.layout.primary(task)] not in hosts:
            host = min(hosts, key=lambda host: (sent[host], host))
            ranks = decision.ranks_of[host]
            senders[task] = ranks[sent[host] % len(ranks)]
            sent[host] += 1
    if not senders:
        return decision, senders
    return replace(decision, rebuild=tuple(sorted({*decision.rebuild, *senders})), safe=decision.boundary), senders


def _without_snapshots(had_begun: bool, checkpoint: Epoch | None, why: str) -> StateLost | None:
    """Return the outcome if no snapshots can be used: `StateLost` if work is lost and no checkpoint exists."""
    return StateLost(why) if had_begun and checkpoint is None else None


def _stand_in_decision(
    attempt: int, host_of: Mapping[Rank, Host], layout: Layout, history: Sequence[tuple[int, int]]
) -> Decision:
    """Return a stand-in for the last decision of the earlier attempts. It contains only what the snapshots prove."""
    fresh = initial_decision(host_of, layout)
    return Decision(
        generation=first_generation(attempt) - 1,
        host_of=fresh.host_of,
        layout=layout,
        boundary=max(history)[1] if history else fresh.boundary,
        holders=fresh.holders,
        safe=fresh.safe,
        committed_called=fresh.committed_called,
    )


def _inventory(host: Host, inherited: InheritedSnapshots | None) -> HostInventory:
    return (
        HostInventory(host, ())
        if inherited is None
        else HostInventory(host, inherited.snapshots, inherited.commit_point, inherited.entered)
    )
