"""Get from the death of a rank to the next generation: the failover logic that each sidecar runs.

A sidecar runs on each rank and in the keeper of each host. Each of its writes to etcd is either idempotent, or creates
a key on the condition that the key is absent. Any sidecar may therefore write, and the first write wins. There is no
leader, because the death of a leader would need another protocol. This design relies on etcd executing transactions
atomically and in a single order. etcd's watches promise less: an event may arrive after any delay. Whatever a sidecar
knows may thus be stale, and the conditions that matter are checked within the transaction
(https://etcd.io/docs/v3.5/learning/api_guarantees/).

A host is *silent* if its lease in etcd has expired. Reporting a silent host writes tombstones for all its ranks. A host
*publishes* by writing its inventory, the list of its snapshots, to etcd. Work that any sidecar could do is *staggered*:
each sidecar has a position in a fixed order, waits in proportion to that position, and skips the work if another
sidecar has done it by then.

The rules:

1. The next generation is started only by a tombstone of a rank that the newest decision lists, or by a request for a
   move.
2. A host first fences the old generation, and only then publishes its inventory.
3. Publishing never waits for user code.
4. Only the live sidecars at the first positions receive the inventories. Any of them may decide once every live host
   has published. They are staggered, so usually only one does the work.
5. A host that knows that the job is over reacts to a tombstone or a move by writing the job's final status.
6. No sidecar reports its own host as silent.
7. A sidecar that was suspended, or whose own host was silent, reports no host as silent until one lease period has
   passed. All hosts may have been suspended together.
8. A keeper reports no host as silent while all ranks of its own host are stopped (as by Ctrl-Z), because the whole job
   may be stopped.
9. A job that does not recover in place has no next generation. A host ends such a job instead of publishing.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from dataclasses import replace
from enum import Enum, auto
from itertools import islice
from operator import indexOf
from typing import TypeAlias

from taskgraph.config import Placement
from taskgraph.core.program_needs import OF_GRAPHS, ProgramNeeds
from taskgraph.core.protocol import crowds, etcd_keys
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import ALONE_S, Ending, status_of_dead
from taskgraph.core.protocol.etcd_keys import Write, declare_dead, reports_silent_host
from taskgraph.core.protocol.history import current_of
from taskgraph.core.protocol.inventory import NO_COMMIT, NO_END, CommitPoint, HostInventory, SnapshotRange
from taskgraph.core.protocol.memory import Footprint
from taskgraph.core.protocol.reasons import Reason
from taskgraph.core.protocol.resume import decide, furthest
from taskgraph.core.protocol.tombstone import CallsDone, Evidence, RunningCode, Tombstone
from taskgraph.data_classes import dataclass
from taskgraph.ids import Epoch, Generation, Host, Rank, SidecarId


@dataclass(frozen=True, slots=True)
class Over:
    """The generation in which the job finished and its exit status, as `MarkOver` recorded them on a host."""

    generation: Generation
    status: int


@dataclass(frozen=True, slots=True)
class HostState:
    """The state that a sidecar reads from the shared memory of its host after raising the floor."""

    snapshots: tuple[SnapshotRange, ...]
    commit_point: CommitPoint = NO_COMMIT
    over: Over | None = None
    entered: Epoch = -1
    preferred: tuple[Epoch, Epoch] = -1, -1


@dataclass(frozen=True, slots=True)
class FenceAndPublish:
    """Raise the floor of the host to `generation`, then read the state of the host and call `Failover.publish`."""

    generation: Generation


@dataclass(frozen=True, slots=True)
class RaiseFloor:
    """Raise the floor of the host to `generation`."""

    generation: Generation


@dataclass(frozen=True, slots=True)
class Abort:
    """Set the abort flags of the host's ranks, so that ranks in a generation below `generation` abandon their epoch."""

    generation: Generation


@dataclass(frozen=True, slots=True)
class Transact:
    """Execute this transaction in etcd, retry until etcd answers, then call `Failover.answered`."""

    write: Write


class WorkKind(Enum):
    """Work that a sidecar does after a delay.

    Most of this work can be done by any sidecar. The sidecars have different delays, so usually only the first one does
    it.
    """

    REPORT_SILENT_HOST = auto()
    """Declare the ranks of a host dead because its lease has expired."""
    REPORT_FAILED_RANK = auto()
    """Declare ranks dead that MPI reports as failed, unless a sidecar that saw the process end has already done so."""
    PUBLISH = auto()
    """Publish the inventory of the host's snapshots."""
    DECIDE = auto()
    """Compute the decision of the next generation, and write it to etcd."""
    END_JOB = auto()
    """End the job because no rank is left."""
    TRUST_LEASES = auto()
    """End the waiting period after a suspension, so that hosts with an expired lease can be reported again."""
    LEAVE = auto()
    """Make a rank that was declared dead exit, although it has seen no sign that the other ranks continue."""


@dataclass(frozen=True, slots=True)
class DelayedWork:
    """The work that a sidecar does when its delay has passed.

    Attributes
    ----------
    host
        The silent host, for `WorkKind.REPORT_SILENT_HOST`.
    rank
        The failed rank, for `WorkKind.REPORT_FAILED_RANK`.
    """

    kind: WorkKind
    generation: Generation
    host: Host = ""
    rank: Rank = -1


@dataclass(frozen=True, slots=True)
class Wait:
    """Call `Failover.delay_passed` after this delay."""

    delay_s: float
    work: DelayedWork


@dataclass(frozen=True, slots=True)
class Adopt:
    """Pass this decision to the main thread. It replaces an earlier one that the main thread has not taken yet."""

    decision: Decision


@dataclass(frozen=True, slots=True)
class LeaveDead:
    """Make the rank of this sidecar exit at once with `status`, because the rank has been declared dead."""

    tombstone: Tombstone
    status: int


FailoverAction: TypeAlias = FenceAndPublish | RaiseFloor | Abort | Transact | Wait | Adopt | LeaveDead
FailoverActions: TypeAlias = tuple[FailoverAction, ...]


@dataclass(frozen=True, slots=True)
class _DeathReport:
    tombstone: Tombstone
    host: Host | None
    refused: bool = False

    @property
    def write(self) -> Write:
        return declare_dead(self.tombstone, () if self.host is None else (self.host,))


class DeathReports:
    """The deaths that a sidecar has reported, and for which it has not seen a tombstone in etcd yet.

    The parameter `dead` of the methods contains the ranks that are known to have a tombstone.
    """

    def __init__(self, reporter: str) -> None:
        self._reporter = reporter
        self._pending: list[_DeathReport] = []
        self._held_back: dict[Rank, float] = {}

    @property
    def are_pending(self) -> bool:
        """Whether any report is pending, including those held back."""
        return bool(self._pending or self._held_back)

    def hold(self, ranks: Iterable[Rank], dead: Collection[Rank], died_at: float) -> list[Rank]:
        """Hold back the report of ranks that MPI considers failed, in case better evidence arrives.

        Return the newly held ranks. The caller has to call `release` for each of them after a short delay.
        """
        new = [rank for rank in ranks if rank not in dead and rank not in self._held_back]
        self._held_back.update(dict.fromkeys(new, died_at))
        return new

    def release(self, rank: Rank, dead: Collection[Rank]) -> list[Write]:
        """Report a held rank, unless it has a tombstone by now. Return the transactions to execute.

        All other held ranks go into the same report, because MPI reports each rank of a dead host separately.
        """
        if rank not in self._held_back:
            return []
        held, self._held_back = self._held_back, {}
        return self.add(held, dead, Evidence.PEER, "", min(held.values()))

    def add(
        self,
        ranks: Iterable[Rank],
        dead: Collection[Rank],
        evidence: Evidence,
        detail: str,
        died_at: float,
        host: Host | None = None,
        working: RunningCode | None = None,
        calls_done: CallsDone = (),
    ) -> list[Write]:
        """Add one report for all `ranks` that have neither a tombstone nor a report. Return the transactions to run.

        A pending report of a silent host does not suppress other evidence for the same ranks. etcd refuses that report
        if the host renews its lease, and a rank that has really died on the host would then never get its tombstone.

        Parameters
        ----------
        dead
            Ranks that have a tombstone.
        host
            The host whose lease expired, if that is the evidence.
        working, calls_done
            As in `Tombstone`, if known.
        """
        covering = self._pending if host is not None else [report for report in self._pending if report.host is None]
        reported = {rank for report in covering for rank in report.tombstone.ranks}
        new = tuple(sorted(rank for rank in ranks if rank not in dead and rank not in reported))
        if not new:
            return []
        report = _DeathReport(Tombstone(new, evidence, self._reporter, detail, died_at, working, calls_done), host)
        self._pending.append(report)
        return [report.write]

    def withdraw_silent(self) -> None:
        """Withdraw the reports of silent hosts that etcd has not confirmed."""
        self._pending = [report for report in self._pending if report.host is None]

    @property
    def writes(self) -> list[Write]:
        """The writes of all pending reports."""
        return [report.write for report in self._pending]

    def contains(self, write: Write) -> bool:
        """Return True if the write belongs to a report that is still pending."""
        return any(report.write == write for report in self._pending)

    def refuse(self, write: Write) -> Host | None:
        """Process etcd's refusal of `write`. If the write reported a silent host, return that host.

        The report of a silent host is dropped, because the host may have regained its lease. The caller has to check
        the host again soon. Any other report is marked as refused, for `to_retry`.
        """
        for index, report in enumerate(self._pending):
            if report.write == write:
                if report.host is None:
                    self._pending[index] = replace(report, refused=True)
                else:
                    del self._pending[index]
                return report.host
        return None

    def to_retry(self, dead: Collection[Rank]) -> list[Write]:
        """Return the refused writes that should be repeated, reduced to the ranks that still lack a tombstone.

        A report is one transaction, which etcd refuses as a whole if any of its ranks already has a tombstone. The same
        write would be refused again, so it is repeated only once the watch has shown which rank had the tombstone. A
        report is dropped once all its ranks have tombstones.
        """
        writes = []
        pending = []
        for report in self._pending:
            old = report.tombstone
            ranks = tuple(rank for rank in old.ranks if rank not in dead)
            if not ranks:
                continue
            if report.refused and ranks != old.ranks:
                report = _DeathReport(replace(old, ranks=ranks), report.host)
                writes.append(report.write)
            pending.append(report)
        self._pending = pending
        return writes


DEATHS = 3
"""The job ends once this many ranks have died while running the code of the same task in the same epoch."""


def poisoned(tombstones: Iterable[Tombstone]) -> Ending | None:
    """Return the ending of the job if the code of one task keeps killing ranks, else None.

    Parameters
    ----------
    tombstones
        The tombstone of every dead rank. Ranks that died in the same event share a tombstone, which counts once.
    """
    deaths: dict[RunningCode, list[Tombstone]] = {}
    for tombstone in dict.fromkeys(tombstones):
        if tombstone.working is not None:
            deaths.setdefault(tombstone.working, []).append(tombstone)
    for work, tombstones_of_work in deaths.items():
        if len(tombstones_of_work) >= DEATHS:
            return _poisoned_ending(work, tombstones_of_work)
    return None


def _poisoned_ending(work: RunningCode, deaths: list[Tombstone]) -> Ending:
    latest = max(deaths, key=lambda tombstone: tombstone.died_at)
    ranks = ", ".join(str(rank) for tombstone in deaths for rank in tombstone.ranks)
    message = (
        f"the code of task {work.task} has crashed {len(deaths)} processes in a row (ranks {ranks}), most recently: "
        f"{latest.detail}; the job ends, because the task would crash every process that takes it over; "
        "set PYTHONFAULTHANDLER=1 in the environment to see where"
    )
    return Ending(status=1, message=message, task=work.task, epoch=work.epoch)


STAGGER_S = 0.05
"""The minimum difference between the delays of two consecutive positions in the order of sidecars, in seconds."""
LAST_RANK_S = 0.25
"""How long a report based on MPI waits for the keeper of a host that has lost its last rank, in seconds.

Only the keeper's tombstone says which ``on_commit`` calls that rank has made.
"""
DECIDERS = 8
"""The number of positions in that order whose sidecars receive the inventories.

If all sidecars received them, each failure would make etcd send (number of hosts) x (number of ranks) events.
"""
_NON_DECIDER_DELAY_FACTOR = 10
"""The factor by which a sidecar that does not receive the inventories lengthens its delay before publishing.

Such a sidecar cannot see that its host has already published, so it waits longer and is less likely to repeat the work
before the decision arrives.
"""


class Failover:
    """The failover state machine of one sidecar. Its methods take events, and return the actions to execute.

    Parameters
    ----------
    sidecar_id
        The sidecar that runs this state machine.
    backups, placement, needs, lease_s
        From the configuration of the job.
    has_store
        Whether the job has a checkpoint store.
    """

    def __init__(
        self,
        sidecar_id: SidecarId,
        *,
        backups: int,
        placement: Placement,
        needs: ProgramNeeds = OF_GRAPHS,
        lease_s: float = 3.0,
        deciders: int = DECIDERS,
        has_store: bool = False,
    ) -> None:
        self._has_store = has_store
        self._deciders = deciders
        self._sidecar_id = sidecar_id
        self._backups = backups
        self._placement, self._recovers_in_place = placement, needs.recovers_in_place
        self._lease_s = lease_s
        self._decisions: dict[Generation, Decision] = {}
        self._newest: Decision | None = None
        self._dead: dict[Rank, Tombstone] = {}
        self._inventories: dict[Generation, dict[Host, HostInventory]] = {}
        self._silent: set[Host] = set()
        self._death_reports = DeathReports(str(sidecar_id))
        self._live_hosts: Counter[Host] = Counter()  # the number of live ranks per host, in the decision's order
        self._newly_dead: set[Rank] = set()  # the dead ranks that the newest decision lists as live
        self._moves: dict[Generation, Reason] = {}
        self._has_asked_for_move = False
        self._fenced: Generation = -1
        self._decision_scheduled: Generation = -1
        self._end_scheduled: Generation = -1
        self._is_leaving = False
        self._checkpoint: etcd_keys.CheckpointComplete | None = None
        self._footprint: Footprint | None = None
        self._ending: Ending | None = None
        self._dead_before_end: frozenset[Rank] | None = None
        self._lease_waits = 0  # running timers of `after_suspension`; no host is reported as silent while any runs
        self._all_stopped = False

    # ---- state ----

    @property
    def over(self) -> bool:
        """Whether the job is known to have ended."""
        return self._ending is not None

    @property
    def newest(self) -> Decision | None:
        """The newest decision that this sidecar knows."""
        return self._newest

    @property
    def history(self) -> dict[Generation, int]:
        """The boundary from which each generation resumed."""
        history: dict[Generation, int] = {}
        for decision in self._decisions.values():
            history.update(decision.history)
        return history

    @property
    def tombstones(self) -> dict[Rank, Tombstone]:
        """Every tombstone that this sidecar knows, by rank."""
        return dict(self._dead)

    @property
    def decides(self) -> bool:
        """Whether this sidecar is among the deciders, and so needs the inventories.

        A sidecar can become a decider later, when sidecars ahead of it in the order die.
        """
        is_near = self._recovers_in_place and self._sidecar_id.host in islice(self._live_hosts, self._deciders)
        return is_near and self._position() < self._deciders

    def has_tombstone(self, rank: Rank) -> bool:
        """Return True if this sidecar knows the tombstone of a rank."""
        return rank in self._dead

    @property
    def failure_known(self) -> bool:
        """Whether the job waits for the next generation, or a death report is pending. Used by `outage.gives_up`."""
        return self._is_generation_over or self._death_reports.are_pending

    @property
    def _is_generation_over(self) -> bool:
        return bool(self._newly_dead) or (self._newest is not None and self._newest.generation + 1 in self._moves)

    def has_died(self, rank: Rank) -> bool:
        """Return True if a rank has died, as opposed to having exited normally after the end of the job."""
        tombstone = self._dead.get(rank)
        if tombstone is None:
            return False
        if self._dead_before_end is None or rank in self._dead_before_end:
            return True

        # After the job has ended, a normal exit looks like a death to MPI, and the lease of a finished host expires.
        # Only a sidecar on the rank's own host can tell a crash from a normal exit, so only its evidence counts.
        return tombstone.evidence is Evidence.PROCESS

    def must_write(self, generation: Generation) -> bool:
        """Return True if the final status must be written to etcd before any rank leaves. Called for `Conclude`.

        Ranks that are not part of the generation, and sidecars that have seen a tombstone or a move, learn of the end
        only from etcd. This method may be called from outside the sidecar's thread, so it must not iterate over any
        collection that the sidecar modifies.
        """
        return generation > 0 or bool(self._dead) or self._death_reports.are_pending or self._has_asked_for_move

    # ---- changes in etcd ----

    def process(self, changes: Iterable[etcd_keys.JobEvent]) -> FailoverActions:
        """Process changes in etcd, in order."""
        actions: list[FailoverAction] = []
        for item in changes:
            match item:
                case etcd_keys.RankDead(rank, tombstone):
                    self._on_tombstone(rank, tombstone)
                case etcd_keys.InventoryPublished(generation, inventory):
                    self._inventories.setdefault(generation, {})[inventory.host] = inventory
                case etcd_keys.MoveRequested(generation, reason):
                    self._moves[generation] = reason
                case etcd_keys.Decided(decision):
                    self._decided(decision, actions)
                case etcd_keys.HostSilent(host):
                    self._silent.add(host)
                    self._report_silent_host(host, actions)
                case etcd_keys.HostKnown(host):
                    # Our own lease had expired, so the other hosts may have been suspended or cut off just like this
                    # one. Give them time to renew theirs (rule 7).
                    if host == self._sidecar_id.host and host in self._silent:
                        actions += self.after_suspension()
                    self._silent.discard(host)
                case etcd_keys.CheckpointComplete():
                    self._checkpoint = item
                case Footprint():
                    self._footprint = item
                case etcd_keys.Ended(ending):
                    self._ending = ending
                    self._dead_before_end = frozenset(self._dead)

        # Act only after the whole batch. A later change may already be the decision that responds to an earlier
        # tombstone.
        self._advance(actions)
        return tuple(actions)

    def resync(self, everything: Iterable[etcd_keys.JobEvent]) -> FailoverActions:
        """Process the complete content of etcd. Called at startup, and whenever events may have been missed.

        Also rewrite the keys that etcd has lost (`etcd_keys.is_rewritten_if_lost`). Some releases of etcd confirm a
        write before it is in their log, and may restart without it: https://github.com/etcd-io/etcd/issues/14370
        """
        # Decisions come first, because the other keys are interpreted against the newest one.
        changes = sorted(everything, key=lambda item: not isinstance(item, etcd_keys.Decided))
        actions = list(self.process(changes))

        # An expired lease is a deleted key. If we have missed that event, only the absence of the key shows it.
        known = {item.host for item in changes if isinstance(item, etcd_keys.HostKnown)}
        actions += self.process([etcd_keys.HostSilent(host) for host in self._live_hosts if host not in known])
        if self._newest is not None and not self.over:
            self._put_back(self._newest.generation + 1, changes, actions)
        return tuple(actions)

    def _put_back(self, generation: Generation, found: list[etcd_keys.JobEvent], actions: list[FailoverAction]) -> None:
        """Rewrite the tombstones, and this host's inventory, if they are not among the keys `found` in etcd.

        Parameters
        ----------
        generation
            The next generation. Older inventories are not needed, because the newest decision already takes them into
            account.
        """
        written = {item.rank for item in found if isinstance(item, etcd_keys.RankDead)}
        lost = lost_tombstones(self._dead, written)
        actions += [Transact(etcd_keys.put_back(rank, self._dead[rank])) for rank in lost]
        actions += [Transact(write) for write in self._death_reports.writes]
        self._inventories[generation] = {
            item.inventory.host: item.inventory
            for item in found
            if isinstance(item, etcd_keys.InventoryPublished) and item.generation == generation
        }
        if self._is_generation_over and self._sidecar_id.host in self._live_hosts:
            self._schedule_publishing(generation, actions)

    def _decided(self, decision: Decision, actions: list[FailoverAction]) -> None:
        self._decisions[decision.generation] = decision
        if self._newest is not None and decision.generation <= self._newest.generation:
            return
        self._newest = decision

        # The decision may list ranks that died while it was being made. The watch will not deliver their tombstones
        # again, so count them here, which ends the new generation right away.
        self._newly_dead = {rank for rank in self._dead if rank in decision.host_of}
        self._live_hosts = Counter({host: len(ranks) for host, ranks in decision.ranks_of.items()})
        self._live_hosts.subtract(decision.host_of[rank] for rank in self._newly_dead)
        self._live_hosts = +self._live_hosts  # drops the hosts with a count of 0

        # Raise the floor before the main thread gets the decision. This sidecar may not have fenced the old generation
        # yet, for example if it received the tombstone and the decision in one batch.
        self._fenced = max(self._fenced, decision.generation)
        actions.append(RaiseFloor(decision.generation))
        if self._sidecar_id.rank is None or self._sidecar_id.rank in decision.host_of:
            actions.append(Adopt(decision))
        for host in self._silent:
            self._report_silent_host(host, actions)

    def _on_tombstone(self, rank: Rank, tombstone: Tombstone) -> None:
        if rank in self._dead:
            return
        self._dead[rank] = tombstone
        if self._newest is not None and rank in self._newest.host_of:
            self._newly_dead.add(rank)
            host = self._newest.host_of[rank]
            self._live_hosts[host] -= 1
            if not self._live_hosts[host]:
                del self._live_hosts[host]

    # ---- suspension ----

    def after_suspension(self) -> FailoverActions:
        """Handle a period in which this sidecar, and perhaps the whole job, was suspended.

        Withdraw the reports of silent hosts, and make no new ones until one lease period has passed.
        """
        # When a suspended job wakes up, all its leases have expired. Without this wait, each host would declare the
        # others dead before they could renew their leases. The running timers are counted, so that the timer of an
        # earlier suspension does not cut short the wait after a later one.
        self._death_reports.withdraw_silent()
        self._lease_waits += 1
        return (Wait(self._lease_s, DelayedWork(WorkKind.TRUST_LEASES, 0)),)

    def ranks_stopped(self, stopped: bool) -> FailoverActions:
        """Record whether all ranks of this host are stopped (rule 8). Called only in a keeper."""
        was, self._all_stopped = self._all_stopped, stopped
        if stopped:
            self._death_reports.withdraw_silent()
        return self.after_suspension() if was and not stopped else ()

    # ---- evidence ----

    def report_dead(
        self,
        ranks: Iterable[Rank],
        evidence: Evidence,
        detail: str = "",
        died_at: float = 0.0,
        working: RunningCode | None = None,
        snapshots: Iterable[SnapshotRange] = (),
    ) -> FailoverActions:
        """Report ranks as dead. `snapshots` are those of this sidecar's host.

        MPI does not know the cause of a death. A report based on MPI (`Evidence.PEER`) is therefore delayed briefly, so
        that a sidecar that saw the process end can report the cause first.
        """
        if evidence is Evidence.PEER:
            held = self._death_reports.hold(ranks, self._dead, died_at)
            return tuple(
                Wait(self._hold_s(rank), DelayedWork(WorkKind.REPORT_FAILED_RANK, 0, rank=rank)) for rank in held
            )
        if self.over:
            return ()
        done = self.calls_done(ranks := tuple(ranks), snapshots)
        writes = self._death_reports.add(ranks, self._dead, evidence, detail, died_at, None, working, done)
        return tuple(Transact(write) for write in writes)

    def _hold_s(self, rank: Rank) -> float:
        host = None if self._newest is None else self._newest.host_of.get(rank)
        return LAST_RANK_S if host is not None and self._live_hosts[host] == 1 else STAGGER_S

    def calls_done(self, ranks: Collection[Rank], snapshots: Iterable[SnapshotRange]) -> CallsDone:
        """Return the `Tombstone.calls_done` of some ranks, given the snapshots of their host."""
        if self._newest is None:
            return ()
        layout, noted = self._newest.layout, current_of((one for one in snapshots if one.calls_done), self.history)
        return furthest((task, one.calls_done) for one in noted for task in one.tasks if layout.primary(task) in ranks)

    def _report_silent_host(self, host: Host, actions: list[FailoverAction]) -> None:
        if self._newest is not None and self._should_report_silent(host):
            self._stagger(
                DelayedWork(WorkKind.REPORT_SILENT_HOST, self._newest.generation, host), self._position(), actions
            )

    def _should_report_silent(self, host: Host) -> bool:
        """Return True if this sidecar should report the host as silent."""
        if self._newest is None or host not in self._silent or not self._live_hosts[host]:
            return False
        own = self._sidecar_id.host
        if own not in self._live_hosts:  # a host that was declared dead must not declare the survivors dead
            return False
        may_have_slept = self._lease_waits > 0 or self._all_stopped or own in self._silent
        return may_report_silent(own, host, may_have_slept)

    def stands(self, write: Write) -> bool:
        """Return True if a queued transaction is still needed. A report of a silent host may have been withdrawn."""
        return not reports_silent_host(write) or self._death_reports.contains(write)

    def answered(self, write: Write, done: bool) -> FailoverActions:
        """Process etcd's answer to a transaction. `done` is False if etcd refused it.

        The keys that a successful transaction wrote arrive separately, through `process`.
        """
        actions: list[FailoverAction] = []
        host = None if done else self._death_reports.refuse(write)
        if host is not None:
            # Either the host has regained its lease or its ranks already have tombstones, but the watch may not have
            # delivered that change yet. Checking again at once would send the same doomed transaction in a loop.
            assert self._newest is not None
            actions.append(Wait(STAGGER_S, DelayedWork(WorkKind.REPORT_SILENT_HOST, self._newest.generation, host)))
        self._advance(actions)
        return tuple(actions)

    # ---- the next generation ----

    def ask_move(self, generation: Generation, reason: Reason) -> FailoverActions:
        """Request a move that ends `generation`. If several ranks request one, the first request wins."""
        self._has_asked_for_move = True
        return (Transact(etcd_keys.request_move(etcd_keys.MoveRequested(generation + 1, reason))),)

    def _advance(self, actions: list[FailoverAction]) -> None:
        if self._death_reports.are_pending:
            actions += [Transact(write) for write in self._death_reports.to_retry(self._dead)]
        if self._newest is None:
            return
        if self._is_generation_over and not self.over:
            self._fence(self._newest.generation + 1, actions)
        if self._sidecar_id.rank is not None and self._sidecar_id.rank in self._dead:
            self._leave_as_dead(self._sidecar_id.rank, actions)
        elif self._is_generation_over and self._sidecar_id.host in self._live_hosts and not self.over:
            self._schedule_decision(self._newest.generation + 1, actions)

    def _leave_as_dead(self, own: Rank, actions: list[FailoverAction]) -> None:
        """Take no further part in failover, and leave as soon as the exit status is known."""
        assert self._newest is not None
        if not self._is_leaving:
            self._is_leaving = True
            actions.append(Wait(ALONE_S, DelayedWork(WorkKind.LEAVE, 0)))
        status = status_of_dead(own in self._newest.host_of, self._ending)
        if status is not None:
            actions.append(LeaveDead(self._dead[own], status))

    def _fence(self, generation: Generation, actions: list[FailoverAction]) -> None:
        # The floor is raised before the host publishes (rule 2). A rank of the old generation may still be running, and
        # its next commit could otherwise free a snapshot that the inventory lists and the decision then chooses.
        if self._fenced < generation:
            self._fenced = generation
            actions.append(RaiseFloor(generation))
            actions.append(Abort(generation))
            # A host without live ranks need not publish, because no decision waits for its inventory. It is still
            # fenced above, since ranks that were declared dead may be running.
            if self._sidecar_id.host in self._live_hosts:
                self._schedule_publishing(generation, actions)
        if not self._live_hosts and self._end_scheduled < generation:
            self._end_scheduled = generation
            self._stagger(DelayedWork(WorkKind.END_JOB, generation), self._position_without_hosts(), actions)

    def _schedule_publishing(self, generation: Generation, actions: list[FailoverAction]) -> None:
        if not self._recovers_in_place:  # one host is enough to end the job (rule 9), so stagger across all hosts
            position = self._position()
        elif self.decides:
            position = self._position_on_host()
        else:
            position = self._position_on_host() * _NON_DECIDER_DELAY_FACTOR
        self._stagger(DelayedWork(WorkKind.PUBLISH, generation), position, actions)

    def publish(self, generation: Generation, state: HostState) -> FailoverActions:
        """Publish the inventory of this host, or end the job if it cannot or must not recover.

        `state` is the state that the host had when its floor was raised to `generation`.
        """
        if self.over or self._newest is None or generation <= self._newest.generation:
            return ()

        # If the job has finished, some ranks may already have left with its result. A recovery would continue without
        # them, so write the final status instead (rule 5).
        over = state.over
        if over is not None and answers_with_status(over, self._newest.generation):
            return (Transact(_end_job(over.generation, Ending(status=over.status))),)
        if not self._live_hosts:
            return (Transact(_end_job(self._newest.generation, self._no_rank_left())),)
        if not self._recovers_in_place:  # the survivors would wait for the dead rank inside the program's libraries
            why = next(iter(self._dead.values())).what_happened()
            return (Transact(_end_job(self._newest.generation, Ending(status=1, message=why, lost=True))),)
        inventory = HostInventory(
            self._sidecar_id.host, state.snapshots, state.commit_point, state.entered, state.preferred
        )
        return (Transact(etcd_keys.publish_inventory(generation, inventory)),)

    def _schedule_decision(self, generation: Generation, actions: list[FailoverAction]) -> None:
        if self._decision_scheduled < generation and self._all_published(generation):
            self._decision_scheduled = generation
            self._stagger(DelayedWork(WorkKind.DECIDE, generation), self._position(), actions)

    def _all_published(self, generation: Generation) -> bool:
        published = self._inventories.get(generation, {})

        # A missing inventory might list the only snapshot of a task, so the decision waits for every live host. If one
        # never publishes because it has died, its tombstones remove it from the live hosts.
        return len(published) >= len(self._live_hosts) and self._live_hosts.keys() <= published.keys()

    # ---- staggered work ----

    def _position(self) -> int:
        """Return this sidecar's position for job-wide work: the index of its host plus `_position_on_host`.

        Several sidecars may have the same position.
        """
        return indexOf(self._live_hosts, self._sidecar_id.host) + self._position_on_host()

    def _position_without_hosts(self) -> int:
        """Return this sidecar's position when no host has a live rank: keepers come first, then the ranks in order."""
        assert self._newest is not None
        if self._sidecar_id.rank is None:
            return 0
        return 1 + sum(rank < self._sidecar_id.rank for rank in self._newest.live)

    def _position_on_host(self) -> int:
        """Return this sidecar's position within its host. The keeper and the first live rank both have position 0.

        They share that position because either may be unable to act: the keeper may have been killed, and the rank's
        sidecar does not run while user code holds the GIL.
        """
        assert self._newest is not None
        if self._sidecar_id.rank is None:
            return 0
        ranks = self._newest.ranks_of[self._sidecar_id.host]
        return sum(rank < self._sidecar_id.rank for rank in ranks if rank not in self._dead)

    def _stagger(self, work: DelayedWork, position: int, actions: list[FailoverAction]) -> None:
        if position == 0:
            self._do(work, actions)
            return
        assert self._newest is not None

        # The delays only save work, and are not needed for correctness: etcd refuses a second write of the same key. In
        # a large job, etcd takes longer to notify all sidecars that the work is done, and every sidecar whose delay
        # ended before its notification would repeat the work. The delay per position therefore grows with the number of
        # ranks.
        turn_s = max(STAGGER_S, crowds.spread_s(len(self._newest.live)) / DECIDERS)
        actions.append(Wait(turn_s * position, work))

    def delay_passed(self, work: DelayedWork) -> FailoverActions:
        """Do the work of a `Wait` whose delay has passed, unless another sidecar has done it."""
        actions: list[FailoverAction] = []
        if work.kind is WorkKind.REPORT_FAILED_RANK:
            writes = self._death_reports.release(work.rank, self._dead)
            return () if self.over else tuple(Transact(write) for write in writes)
        if work.kind is WorkKind.TRUST_LEASES:
            self._lease_waits -= 1
            for host in self._silent:
                self._report_silent_host(host, actions)
        elif work.kind is WorkKind.LEAVE:
            assert self._sidecar_id.rank is not None
            actions.append(LeaveDead(self._dead[self._sidecar_id.rank], 1))
        else:
            self._do(work, actions)
        return tuple(actions)

    def _do(self, work: DelayedWork, actions: list[FailoverAction]) -> None:
        """Do work if it is still needed. Timers are never cancelled, so everything is checked again here."""
        if work.kind is WorkKind.END_JOB:
            if not self.over and not self._live_hosts:
                actions.append(FenceAndPublish(work.generation))
            return
        if self.over or self._is_leaving or self._newest is None or self._sidecar_id.host not in self._live_hosts:
            return
        if work.kind is WorkKind.REPORT_SILENT_HOST:
            if self._should_report_silent(work.host):
                ranks = self._newest.ranks_of[work.host]
                writes = self._death_reports.add(ranks, self._dead, Evidence.LEASE, f"host {work.host}", 0.0, work.host)
                actions += [Transact(write) for write in writes]
        elif work.generation != self._newest.generation + 1:
            return
        elif work.kind is WorkKind.PUBLISH:
            if self._sidecar_id.host not in self._inventories.get(work.generation, {}):
                actions.append(FenceAndPublish(work.generation))
        elif self._all_published(work.generation):
            actions.append(Transact(self._decide(self._newest)))
        else:
            # etcd has lost an inventory during the delay. Let `_schedule_decision` start over once it is back.
            self._decision_scheduled = self._newest.generation

    def _no_rank_left(self) -> Ending:
        """Return the ending of a job whose ranks are all dead, or declared dead."""
        events = dict.fromkeys(tombstone.describe() for tombstone in self._dead.values())
        more = f"; and {len(events) - 3} more" if len(events) > 3 else ""
        return Ending(status=1, message=f"no rank is left: {'; '.join(list(events)[-3:])}{more}", lost=True)

    def _decide(self, before: Decision) -> Write:
        result = poisoned(self._dead.values()) or decide(
            before,
            self._dead.keys(),
            self._inventories[before.generation + 1],
            self.history,
            backups=self._backups,
            placement=self._placement,
            by=str(self._sidecar_id),
            checkpoint=None if self._checkpoint is None else self._checkpoint.name,
            checkpoint_status=NO_END if self._checkpoint is None else self._checkpoint.exit_status,
            footprint=self._footprint,
            has_store=self._has_store,
            calls_done=(one for rank in self._newly_dead for one in self._dead[rank].calls_done),
            reason=self._moves.get(before.generation + 1),
        )
        if isinstance(result, Ending):
            return _end_job(before.generation, result)
        return etcd_keys.begin_generation(result)


def _end_job(generation: Generation, ending: Ending) -> Write:
    """Return the write that ends the job, unless another sidecar has started the next generation meanwhile."""
    return etcd_keys.end_job(ending, etcd_keys.excluded_by_decision(generation))


def may_report_silent(own: Host, host: Host, may_have_slept: bool) -> bool:
    """Return True if a sidecar may report a host with an expired lease as silent.

    Parameters
    ----------
    own
        The host of the sidecar.
    may_have_slept
        Whether the sidecar was recently suspended, or the whole job may be suspended.
    """
    return host != own and not may_have_slept


def lost_tombstones(known: Collection[Rank], written: Collection[Rank]) -> list[Rank]:
    """Return the ranks whose tombstones a sidecar has seen, but etcd no longer has."""
    return [rank for rank in known if rank not in written]


def answers_with_status(over: Over, newest: Generation) -> bool:
    """Return True if a host reacts to a tombstone by writing the job's final status instead of its inventory.

    It does so if one of its ranks has recorded that the job finished in the `newest` generation.
    """
    return over.generation == newest
