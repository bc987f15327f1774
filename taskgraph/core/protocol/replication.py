"""Track which snapshots a rank takes, keeps, and sends to the backups of its tasks.

Snapshots belong to hosts rather than ranks, so only one backup on each other host receives a copy. A copy is either
full or a *delta*: the changes since a *base* snapshot that the backup already has. The *resume boundary* is the
boundary at which the current generation began.

1. All tasks take snapshots at the same boundaries. Otherwise, some failures would leave no boundary common to all
   tasks.
2. An acknowledgement counts only in the generation in which it was sent. As an exception, a host that the decision
   lists as holding the resume boundary counts as having acknowledged that boundary.
3. A new backup receives every snapshot from the safe boundary to the resume boundary, oldest first.
4. A delta names its base, and is applied to no other snapshot.
5. A complete snapshot is never written again.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Mapping, Sequence

from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.history import History, current_of
from taskgraph.core.protocol.inventory import SnapshotId
from taskgraph.core.protocol.messages import AwaitNewerDecision, Copy, RankAction, Restore, Send, Store, Topic
from taskgraph.core.protocol.snapshot_plan import SLOTS, SnapshotPlan
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch, Generation, Host, Rank, TaskId


def due(boundary: Epoch, plan: SnapshotPlan, tasks: tuple[TaskId, ...]) -> tuple[TaskId, ...]:
    """Return the tasks that take a snapshot at `boundary`: all of `tasks` or none."""
    return tasks if plan.is_due(boundary) else ()


def has_room(kept: int, slots: int) -> bool:
    """Return True if a primary that keeps `kept` snapshots may take another. If not, it waits for a commit."""
    return kept < slots


KeptSnapshots = Mapping[tuple[TaskId, Epoch], SnapshotId]
"""The valid snapshots of a rank's tasks on its host, by task and boundary. The highest generation wins a tie."""


def valid_of(
    tasks: Sequence[TaskId], held: Iterable[SnapshotId], history: History
) -> dict[tuple[TaskId, Epoch], SnapshotId]:
    """Return the complete snapshots of `tasks` on this host that belong to the current history."""
    wanted = frozenset(tasks)
    own = current_of((snapshot for snapshot in held if snapshot.task in wanted), history)
    return {
        (snapshot.task, snapshot.boundary): snapshot
        for snapshot in sorted(own, key=lambda snapshot: snapshot.generation)
    }


def to_restore(decision: Decision, rank: Rank, kept: KeptSnapshots) -> Restore | AwaitNewerDecision:
    """Return the action with which `rank` enters a generation: the tasks that it restores, rebuilds and backs up."""
    snapshots = []
    rebuild = []
    rebuilt = frozenset(decision.rebuild)
    for task in decision.layout.primaries_of(rank):
        if task in rebuilt:
            rebuild.append(task)
            continue
        snapshot = kept.get((task, decision.boundary))
        if snapshot is None:
            return AwaitNewerDecision(SnapshotId(task, decision.boundary, -1))
        snapshots.append(snapshot)
    backups = decision.layout.backups_of(rank)
    return Restore(decision.boundary, tuple(snapshots), tuple(rebuild), backups, decision.checkpoint)


def ends_with(decision: Decision, epochs: int | None, no_end: int) -> int:
    """Return the status of the job if it ends at the resume boundary, else `no_end`."""
    if decision.exit_status == no_end and epochs is not None and decision.boundary >= epochs:
        return 0
    return decision.exit_status


def to_fence(decision: Decision, rank: Rank, contacts: Collection[Rank]) -> tuple[Rank, ...]:
    """Return the ranks to which `rank` sends `Topic.FENCED`, given its `contacts` in its previous generation.

    A rank that was excluded from this generation may still be alive, cut off from etcd, and waiting for a decision. The
    only ranks that it is sure to listen to are its former contacts, so they notify it. All of them may be dead, so the
    root notifies it too. That message arrives if the root and the excluded rank have shared a channel.
    """
    return tuple(gone for gone in decision.gone if gone in contacts or rank == decision.live[0])


class Sending(NamedTuple):
    """A snapshot to send to a backup.

    Attributes
    ----------
    to
        The backup.
    snapshot
        The snapshot.
    base
        A snapshot that the backup already has: send only the changes since then. None: send the complete snapshot.
    """

    to: Rank
    snapshot: SnapshotId
    base: SnapshotId | None


class Replication:
    """Tracks, within one generation, which hosts have which snapshots of the tasks that a rank runs.

    Attributes
    ----------
    remote
        Whether any task has a backup on another host.
    newest
        The newest boundary of which this host has a snapshot of every task.
    """

    def __init__(self, decision: Decision, host: Host, tasks: Sequence[TaskId]) -> None:
        self._decision = decision
        self._backups = {task: other_hosts(decision, host, task) for task in tasks}
        self.remote = any(self._backups.values())
        self.newest = -1
        self._acked = {
            (task, other): decision.boundary if counts_as_held(decision, task, other) else -1
            for task, others in self._backups.items()
            for other in others
        }
        # Most messages need the lowest acknowledged boundary. Counting the backups per boundary makes that cheap.
        self._num_acked = Counter(self._acked.values())
        self._base: dict[tuple[TaskId, Host], SnapshotId] = {}

    @property
    def safe(self) -> Epoch:
        """The newest boundary that is safe for the tasks of this rank."""
        lowest = min([self.newest, *self._num_acked])
        return lowest if lowest >= self._decision.boundary else self._decision.safe

    @property
    def backups(self) -> tuple[tuple[TaskId, Rank, Epoch], ...]:
        """Each backup that receives copies: the task, the rank, and the newest boundary that it has acknowledged."""
        return tuple(
            (task, to, self._acked[task, host]) for task, others in self._backups.items() for host, to in others.items()
        )

    def all_have(self, boundary: Epoch) -> bool:
        """Return True if all hosts have acknowledged `boundary` or a later one, in this generation."""
        return self._decision.boundary <= boundary <= self.newest and not self.is_behind(boundary)

    def is_behind(self, boundary: Epoch) -> bool:
        """Return True if a backup has not acknowledged `boundary` or a later one."""
        return any(acked < boundary for acked in self._num_acked)

    def saved(self, snapshots: Iterable[SnapshotId], boundary: Epoch) -> list[Sending]:
        """Note that this host has all snapshots of `boundary`. Return the copies of the new `snapshots` to send."""
        self.newest = boundary
        if not self.remote:
            return []
        return [
            self._send(snapshot, host, to)
            for snapshot in snapshots
            for host, to in self._backups[snapshot.task].items()
            if boundary != self._decision.boundary or not counts_as_held(self._decision, snapshot.task, host)
        ]

    def refill(self, held: Iterable[SnapshotId]) -> list[Sending]:
        """Return the copies of the `held` snapshots that backups lack (rule 3). Called once, after a restore."""
        snapshots: dict[TaskId, list[SnapshotId]] = {task: [] for task in self._backups}
        for snapshot in sorted(held, key=lambda snapshot: snapshot.boundary):
            snapshots[snapshot.task].append(snapshot)
        sendings = []
        for task, others in self._backups.items():
            own = snapshots[task]
            for host, to in others.items():
                if self._acked[task, host] < 0:
                    chosen = to_refill(own, self._decision.safe, self._decision.boundary)
                    sendings += [self._send(snapshot, host, to) for snapshot in chosen]
                elif own:
                    self._base[task, host] = own[-1]
        return sendings

    def acked(self, task: TaskId, by: Host, boundary: Epoch) -> None:
        """Record an acknowledgement of this generation."""
        before = self._acked.get((task, by), boundary)
        if boundary >= self._decision.boundary and boundary > before:
            self._acked[task, by] = boundary
            self._num_acked[boundary] += 1
            self._num_acked[before] -= 1
            if not self._num_acked[before]:
                del self._num_acked[before]

    def give_up(self) -> None:
        """Send no further copies, and wait for none. A boundary is then safe once this host has it."""
        self._backups, self.remote = {task: {} for task in self._backups}, False
        self._acked, self._num_acked = {}, Counter()

    def _send(self, snapshot: SnapshotId, host: Host, to: Rank) -> Sending:
        base = self._base.get((snapshot.task, host))
        self._base[snapshot.task, host] = snapshot
        return Sending(to, snapshot, base)


def other_hosts(decision: Decision, host: Host, task: TaskId) -> dict[Host, Rank]:
    """Return the backups of `task` that receive copies: the first one on each host other than the primary's `host`."""
    others: dict[Host, Rank] = {}
    for rank in decision.layout.replicas[task][1:]:
        if decision.host_of[rank] != host:
            others.setdefault(decision.host_of[rank], rank)
    return others


def counts_as_held(decision: Decision, task: TaskId, host: Host) -> bool:
    """Return True if a host counts as having acknowledged the resume boundary of the decision."""
    return host in decision.holders[task]


def to_refill(own: Iterable[SnapshotId], safe: Epoch, boundary: Epoch) -> list[SnapshotId]:
    """Return the snapshots of a task that a new backup receives, in the order of `own`."""
    return [snapshot for snapshot in own if safe <= snapshot.boundary <= boundary]


def arrived(source: Rank, snapshot: SnapshotId, base: SnapshotId | None, held: Collection[SnapshotId]) -> RankAction:
    """Return what a backup does with a copy that it has received. `held` are the complete snapshots on its host."""
    copy = Copy(snapshot.task, snapshot.boundary).encode()
    if is_duplicate(any(other[:3] == snapshot[:3] for other in held)):
        return Send(source, Topic.ACK, copy)
    if base is not None and not has_base(base, held):
        return Send(source, Topic.WANT_FULL_COPY, copy)
    return Store(source, snapshot, base)


def is_duplicate(already_complete: bool) -> bool:
    """Return True if a received snapshot is only acknowledged and not written again."""
    return already_complete


def has_base(base: SnapshotId, held: Iterable[SnapshotId]) -> bool:
    """Return True if a host whose complete snapshots are `held` can apply a delta against `base`."""
    return any(snapshot[:3] == base[:3] for snapshot in held)


class OwnSnapshots:
    """The snapshots of the tasks that a rank runs: which are kept, which are due, and which backups have a copy.

    Attributes
    ----------
    restore
        The action with which the rank enters the generation.
    slots
        The maximum number of snapshots per task that the host keeps in this generation.
    """

    def __init__(
        self, decision: Decision, rank: Rank, host: Host, held: Iterable[SnapshotId], history: History
    ) -> None:
        self.tasks = decision.layout.primaries_of(rank)
        self._replication = Replication(decision, host, self.tasks)
        self._boundary = decision.boundary
        self.slots = SLOTS
        valid = valid_of(self.tasks, held, history)
        self.restore = to_restore(decision, rank, valid)
        self._kept: dict[Epoch, dict[TaskId, SnapshotId]] = {}
        for snapshot in valid.values():
            self._keep(snapshot)
        self._pending = self.restore.rebuild if isinstance(self.restore, Restore) else ()

    @property
    def safe(self) -> Epoch:
        """The newest boundary that is safe for the tasks of this rank."""
        return self._replication.safe

    @property
    def are_pending(self) -> bool:
        """Whether a snapshot is due and not yet taken."""
        return bool(self._pending)

    @property
    def can_begin(self) -> bool:
        """Whether a snapshot is due and has a free slot."""
        # Do not count the current boundary. If it is kept already, the snapshot that is due belongs to a rebuilt task,
        # which is only catching up with the rank's other tasks.
        return bool(self._pending) and has_room(len(self._kept) - (self._boundary in self._kept), self.slots)

    @property
    def saved(self) -> Epoch:
        """The newest boundary whose snapshots are kept."""
        return max(self._kept)

    @property
    def is_behind(self) -> bool:
        """Whether a backup has not acknowledged the newest snapshot yet."""
        return self._replication.is_behind(self.saved)

    @property
    def have_backups(self) -> bool:
        """Whether any of the tasks has a backup on another host."""
        return self._replication.remote

    @property
    def backups(self) -> tuple[tuple[TaskId, Rank, Epoch], ...]:
        """See `Replication.backups`."""
        return self._replication.backups

    def are_settled(self, safe: Epoch, plan: SnapshotPlan) -> bool:
        """Return True if exactly the planned snapshots from `safe` on are kept, and all backups have reached `safe`.

        The compiled fast path may take over only in this state.
        """
        if not self.tasks:
            return True
        return self._kept.keys() == plan.kept(safe, self._boundary) and self._replication.all_have(safe)

    def copies_of(self, boundary: Epoch, generation: Generation, plan: SnapshotPlan) -> list[Sending]:
        """Return the copies to send after the compiled fast path has taken the snapshots of `boundary`."""
        before = plan.newest(boundary - 1)
        # If the fast path has sent the previous snapshots itself, record them now: they are the bases of the deltas.
        if before > self._replication.newest:
            self._replication.saved([SnapshotId(task, before, generation) for task in self.tasks], before)
        snapshots = [SnapshotId(task, boundary, generation) for task in self.tasks]
        return self._replication.saved(snapshots, boundary)

    def catch_up(self, boundary: Epoch, safe: Epoch, generation: Generation, plan: SnapshotPlan) -> None:
        """Catch up with the fast path, which has reached `boundary` and keeps the snapshots since `safe`."""
        self._boundary = boundary
        if self.tasks:
            for at in plan.kept(safe, boundary) - self._kept.keys():
                self._kept[at] = {task: SnapshotId(task, at, generation) for task in self.tasks}
            self.free_below(safe)
            # The fast path has sent these copies, so the returned ones are not sent again.
            self._replication.saved(self._kept[self.saved].values(), self.saved)

    def reached(self, boundary: Epoch, plan: SnapshotPlan) -> None:
        """Note that the rank has reached a boundary, where a snapshot may be due."""
        self._boundary = boundary
        self._pending = due(boundary, plan, self.tasks)

    def must_have(self, boundary: Epoch) -> None:
        """Make a snapshot of `boundary` due unless it exists. The job ends there, so it needs one despite the plan."""
        if any(self.find(task, boundary) is None for task in self.tasks):
            self._pending = self.tasks

    def begin(self, generation: Generation, exit_status: int) -> tuple[SnapshotId, ...]:
        """Begin the snapshots that are due. Return their ids."""
        snapshots = tuple([SnapshotId(task, self._boundary, generation, exit_status) for task in self._pending])
        for snapshot in snapshots:
            self._keep(snapshot)
        return snapshots

    def _keep(self, snapshot: SnapshotId) -> None:
        self._kept.setdefault(snapshot.boundary, {})[snapshot.task] = snapshot

    def taken(self) -> list[Sending]:
        """Note that the snapshots that were due are complete. Return the copies to send."""
        kept = self._kept[self._boundary]
        snapshots = [kept[task] for task in self._pending]
        self._pending = ()
        return self._replication.saved(snapshots, self._boundary)

    def restored(self) -> list[Sending]:
        """Note that the state is restored. Return the copies that backups lack."""
        sendings = self._replication.refill(snapshot for kept in self._kept.values() for snapshot in kept.values())
        if not self._pending:
            self._replication.saved((), self._boundary)
        return sendings

    def acked(self, task: TaskId, by: Host, boundary: Epoch) -> None:
        """Record the acknowledgement of a backup."""
        self._replication.acked(task, by, boundary)

    def give_up_backups(self) -> None:
        """See `Replication.give_up`."""
        self._replication.give_up()

    def free_below(self, safe: Epoch) -> None:
        """Forget the snapshots below the safe boundary, which the host frees."""
        for boundary in [boundary for boundary in self._kept if boundary < safe]:
            del self._kept[boundary]

    def find(self, task: TaskId, boundary: Epoch) -> SnapshotId | None:
        """Return the id of a snapshot if it is still kept."""
        return self._kept.get(boundary, {}).get(task)
