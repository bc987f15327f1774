"""Where a relaunched job resumes: from the snapshots that the hosts still hold of earlier attempts.

1. Of several histories, the one in the snapshot of the highest generation counts. A later generation that left no
   snapshot committed nothing beyond it.
2. A job without any snapshots starts from scratch only if nothing can have been committed.
3. A checkpoint that is newer than the best boundary in memory takes precedence.
4. Tasks are laid out as in a new job. If the host of a task lacks its snapshot, a holder sends it (`handovers`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace

from taskgraph.core.protocol.attempts import first_generation
from taskgraph.core.protocol.decision import Decision, initial_decision
from taskgraph.core.protocol.inventory import CommitPoint, HostInventory, SnapshotRange
from taskgraph.core.protocol.placement import Layout
from taskgraph.core.protocol.resume import resume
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
        The newest generation that wrote one of the snapshots; -1: there are none.
    history
        The resume boundaries recorded in that snapshot.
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
    """Return the first decision of an attempt that follows others.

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
        Leave out the snapshots from this boundary on.

    Returns
    -------
    Decision, Lost or None
        None: start as the first attempt did, from the checkpoint if there is one.
    """
    if not inherited:
        return _without_memory(had_begun, checkpoint, "no host holds a snapshot of an earlier attempt")
    history = max(inherited.values(), key=lambda some: some.generation).history
    before = replace(_before(attempt, host_of, layout, history), lookahead=lookahead)
    inventories = {host: _inventory(host, inherited.get(host)) for host in before.ranks_of}
    found = resume(before, inventories, dict(history), below=below)
    if found.boundary is None:
        return _without_memory(True, checkpoint, found.why)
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
    """Return which rank sends the snapshot of each task whose host lacks it, and the decision after that.

    Such a task counts as rebuilt, so that its rank takes a snapshot of it and sends copies to the backups that lack
    one. That rank has no older snapshot, and so would not wait until their slots are free. So the boundary becomes the
    safe one.

    The hosts that hold a snapshot share the work, and the ranks of each take turns.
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


def _without_memory(had_begun: bool, checkpoint: Epoch | None, why: str) -> StateLost | None:
    return StateLost(why) if had_begun and checkpoint is None else None


def _before(attempt: int, host_of: Mapping[Rank, Host], layout: Layout, history: Sequence[tuple[int, int]]) -> Decision:
    """Return a decision that stands for all earlier attempts. It claims no more than the snapshots prove."""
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
