"""The invariants of recovery, checked after each step with a view of the whole simulation.

1. A safe boundary is not undone while, for each task, a live host that is not declared dead has completed its snapshot
   of that boundary in the current history. If it is undone, the decision says so.
2. All states restored by one decision belong to one consistent cut.
3. There is one decision per generation.
4. ``committed`` is called for every epoch, in order.
5. A job makes progress, or ends with a valid reason.
6. A move undoes no committed epoch, and without a death it repeats no call of ``exit``.
   No rank runs further ahead than the lookahead, and nothing beyond the earliest ``shutdown`` counts.
7. A boundary is safe only if each host of a task has had its snapshot, with all pieces of shared state. A host
   publishes no snapshot without them.
8. On disk, a boundary is safe only if its checkpoint is complete, and no checkpoint has a wrong state.
9. No layout needs more memory than a host has.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Mapping
from typing import TYPE_CHECKING, NoReturn

from taskgraph.core.protocol import etcd_keys
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.etcd_keys import Write
from taskgraph.core.protocol.inventory import CommitPoint
from taskgraph.core.protocol.memory import Usage
from taskgraph.core.protocol.strides import AUDITED_EPOCHS
from taskgraph.core.protocol.tombstone import Evidence, Tombstone
from tests.simulator.parts import Host, Rank, Slot
from tests.simulator.schedules import SUSPENSIONS, Moment

if TYPE_CHECKING:
    from tests.simulator.world import World


class Violation(AssertionError):
    """An invariant is violated."""


class Checks:
    """The true state of the simulation, which no rank or sidecar knows completely."""

    def __init__(self, world: World) -> None:
        self._world = world
        plan = world.schedule
        self._plan = plan
        self.decisions: dict[int, Decision] = {}
        self._safe = -1
        self._completed: dict[tuple[int, int], set[tuple[str, int]]] = defaultdict(set)
        self._restored: dict[int, dict[int, int]] = defaultdict(dict)
        self._made_of: dict[int, dict[int, int]] = {}
        self._cuts: set[tuple[int, ...]] = set()
        self._calls: Counter[tuple[int, int]] = Counter()
        self._upto: dict[tuple[int, int, int], int] = {}
        self._exits: Counter[int] = Counter()
        self._kept: dict[tuple[int, int], int] = {}
        self._undone = self._is_end_unsaved = False
        self._ending: Ending | None = None
        self._left_ok = False
        self._over_in: set[int] = set()
        self._left_behind: set[tuple[int, int]] = set()  # a rank, and a contact that has gone on without it
        self._former_contacts: dict[int, set[int]] = {}
        self._despaired: set[int] = set()
        self._wrote: dict[tuple[int, int, int], int] = {}
        self._known: dict[int, Name] = {}
        self.forgotten: set[tuple[str, bytes | None]] = set()
        """Keys with the values that etcd had accepted, and then lost. Sidecars may have seen them."""
        self._reference = self._run_without_failures()

    def bad(self, what: str, why: str = "") -> NoReturn:
        """Raise a `Violation`."""
        raise Violation(f"{what}: {why}" if why else what)

    # ---- the application ----

    def initial(self, task: int, boundary: int) -> int:
        """Return the state that `init` gives a task. A task without protected state has none but the epoch."""
        if task in self._plan.stateless:
            return hash((task, "nothing", boundary))
        return hash((task, 77, self._world.rng.random() if self._plan.nondeterministic else 0.0))

    def step(self, task: int, epoch: int, own: int, values: list[tuple[int, int]]) -> int:
        """Return the next state of a task."""
        if task in self._plan.stateless:
            return self.initial(task, epoch + 1)
        nonce = self._world.rng.random() if self._plan.nondeterministic else 0.0
        after = hash((task, epoch, own, tuple(values), nonce))
        self._made_of[after] = {**dict(values), task: own}
        return after

    def _run_without_failures(self) -> list[list[int]]:
        if self._plan.nondeterministic:
            return []
        tasks = range(self._plan.tasks)
        around = [sorted({(task + 1) % len(tasks), (task - 1) % len(tasks)} - {task}) for task in tasks]
        states = [[self.initial(task, 0) for task in tasks]]
        for epoch in range(self._plan.epochs):
            now = states[-1]
            states.append(
                [self.step(task, epoch, now[task], [(other, now[other]) for other in around[task]]) for task in tasks]
            )
        return states

    # ---- etcd ----

    def written(self, write: Write, keys: Mapping[str, bytes]) -> None:
        """Check a transaction that etcd executes. `keys` is its content before."""
        for key, value in write.entries.items():
            match self._world.decode(key, value):
                case etcd_keys.Decided(decision):
                    self.decided(decision)
                case etcd_keys.Ended(ending):
                    self._ended(ending)
                case etcd_keys.CheckpointComplete(name):
                    if not self._is_true(name.boundary, name.generation):
                        self.bad("a checkpoint of an abandoned history replaces an older one", str(name))
                case etcd_keys.RankDead(rank, tombstone):
                    self._buried(rank, tombstone, keys)
                case etcd_keys.InventoryPublished(generation, inventory):
                    self._world.log("etcd: %s offers to generation %d: %s", inventory.host, generation,
                                    [tuple(slot) for slot in inventory.snapshots])  # fmt: skip

    def _buried(self, rank: int, tombstone: Tombstone, keys: Mapping[str, bytes]) -> None:
        if rank == tombstone.ranks[0]:
            self._world.log("etcd: %s", tombstone.describe())
        newest = self.decisions[max(self.decisions)]
        if rank in newest.host_of and etcd_keys.NEWEST in keys:
            name = Name.read(keys[etcd_keys.NEWEST].decode().split()[0])
            if self._is_true(name.boundary, name.generation):
                self._known.setdefault(newest.generation + 1, name)
        host = self._world.ranks[rank].host.name
        is_first = (
            etcd_keys.dead_key(rank),
            tombstone.encode(),
        ) not in self.forgotten  # the host may have come back since the first time
        if tombstone.evidence is Evidence.LEASE and is_first and etcd_keys.host_key(host) in keys:
            self.bad("a host that holds its lease is reported as silent", host)

    def decided(self, decision: Decision) -> None:
        """Check a new generation."""
        self._world.log(
            "etcd: generation %d by %s: boundary %d, layout %s, live %s; %s",
            decision.generation, decision.by, decision.boundary, decision.layout.replicas, decision.live, decision.why,
        )  # fmt: skip
        if decision.generation in self.decisions:
            self.bad("two decisions of one generation", str(decision.generation))
        if self._left_ok or self._ending is not None:
            self.bad("a generation begins after the job has ended", str(decision.generation))
        self._check_checkpoint(decision)
        self._world.errors.check_decision(decision)
        is_move = decision.is_move and not self._is_end_unsaved
        if is_move and decision.boundary < self.decisions[decision.generation - 1].boundary:
            self.bad("a move goes back behind the start of its generation", str(decision.boundary))
        if is_move and decision.boundary < self._safe:
            self.bad("a move undoes committed epochs", f"{self._safe} to {decision.boundary}")
        if decision.boundary < self._safe:
            self._rolled_back(decision)
        for task in decision.rebuild:  # `init` may give another state: at the first boundary nothing is committed
            self._kept.pop((task, decision.first), None)
        if self._plan.on_disk_from is not None and self._is_announced(decision.safe):  # its root may have told nobody
            self._safe = max(self._safe, decision.safe)
        self.decisions[decision.generation] = decision
        self._world.stats["decisions"] += decision.generation > 0
        self._check_layout(decision)

    def _check_checkpoint(self, decision: Decision) -> None:
        """Check that a checkpoint completed before the failure is used if nothing newer is left."""
        if decision.checkpoint is not None:
            self._world.stats["went back to a checkpoint"] += 1
            if decision.checkpoint not in self._world.checkpoints.complete:
                self.bad("a decision names a checkpoint that is not complete", str(decision.checkpoint))
        known = self._known.get(decision.generation)
        if known is not None and known.boundary > decision.boundary:
            self.bad("a complete checkpoint is not used", f"{known}, boundary {decision.boundary}")

    def _rolled_back(self, decision: Decision) -> None:
        live = set(decision.host_of.values())
        if self._knows_commit(live):
            if self._all_were_held(live):
                self.bad("committed epochs are undone", f"{self._safe} to {decision.boundary}")
            if not decision.undoes:
                self.bad(
                    "committed epochs are undone, but the decision does not say so",
                    f"{self._safe} to {decision.boundary}",
                )
        self._world.stats["undone"] += 1
        self._undone = True
        self._safe = decision.boundary
        self._kept = {key: value for key, value in self._kept.items() if key[1] <= decision.boundary}

    def _knows_commit(self, live: set[str]) -> bool:
        """Return True if a live host knows that the last epoch before the safe boundary is committed."""
        known = [
            max(host.entered - self._plan.lookahead, host.commit_point.safe)
            for host in self._world.hosts
            if host.name in live
        ]
        return max(known) >= self._safe

    def _all_were_held(self, live: set[str]) -> bool:
        """Return True if every task had a valid snapshot of the safe boundary on a host that is live."""
        hosts = {host.name for host in self._world.hosts if host.up} & live
        return self._safe >= 0 and all(
            any(
                host in hosts and self._is_true(self._safe, written)
                for host, written in self._completed[task, self._safe]
            )
            for task in range(self._plan.tasks)
        )

    def _is_true(self, boundary: int, written: int) -> bool:
        return all(d.boundary >= boundary for generation, d in self.decisions.items() if generation > written)

    def _check_layout(self, decision: Decision) -> None:
        hosts, footprint = set(decision.host_of.values()), self._plan.footprint
        if footprint is not None and not (usage := Usage.of(footprint, decision)).fits:
            self.bad("a layout does not fit", usage.shortage()[0])
        self._world.stats["backups given up"] += bool(decision.warning)
        may_lack_backups = footprint is not None and (decision.warning or self._plan.is_on_disk(0) or decision.is_move)
        for replicas in decision.layout.replicas:
            if len(set(replicas)) != len(replicas) or any(rank not in decision.host_of for rank in replicas):
                self.bad("a layout with a dead or repeated rank", str(replicas))
            wanted = min(self._plan.backups + 1, len(hosts))
            if len({decision.host_of[rank] for rank in replicas}) < wanted and not may_lack_backups:
                self.bad("replicas that share a host", str(replicas))

    def _ended(self, ending: Ending) -> None:
        self._world.log("etcd: the job ends, status %d %s", ending.status, ending.message)
        self._ending = ending
        self._world.errors.check_ending(ending)
        if not ending.message and max(self.decisions) not in self._over_in:
            self.bad("the job ends before its newest generation is over", str(max(self.decisions)))
        if ending.message == "false":
            self.bad("an error caused by garbage, or beyond the last epoch, ends the job")
        if ending.message.startswith("mismatch") and self._plan.mismatch_at < 0:
            self.bad("a valid graph is called wrong", ending.message)
        self._world.stats["no room"] += bool(ending.hosts_needed)
        if ending.message.startswith("all copies"):
            self._check_loss()

    def _check_loss(self) -> None:
        self._world.stats["lost"] += 1
        newest = self.decisions[max(self.decisions)]
        if newest.generation + 1 in self._known:
            self.bad("a job is lost although a checkpoint is complete", str(self._known[newest.generation + 1]))
        dead = {key for key in [*self._world.etcd.keys, *dict(self.forgotten)] if key.startswith("dead/")}
        live = {host for rank, host in newest.host_of.items() if etcd_keys.dead_key(rank) not in dead}
        if self._safe <= 0:
            self.bad("a job is lost that could start from scratch")
        if self._all_were_held(live):
            self.bad("a job is lost although the safe boundary was held", str(self._safe))
        stamps = [slot.id for host in self._world.hosts if host.up and host.name in live for slot in host.whole()]
        held = {s.task for s in stamps if s.boundary >= self._safe and self._is_true(s.boundary, s.generation)}
        if len(held) == self._plan.tasks:
            self.bad("a job is lost although every task has a snapshot", str(sorted(stamps)))

    # ---- generations ----

    def adopted(self, rank: Rank, decision: Decision) -> None:
        """Check a rank that enters a generation."""
        if self.decisions.get(decision.generation) is not decision:
            self.bad("a rank adopts an unknown decision", str(decision.generation))
        if rank.number not in decision.host_of:
            self.bad("a rank adopts a generation that does not list it", str(rank.number))
        self._former_contacts[rank.number] = rank.member.contacts - decision.host_of.keys()

    def restored(self, rank: Rank, boundary: int) -> None:
        """Check the state with which a rank starts a generation."""
        generation = rank.member.generation
        self._left_behind.update((other, rank.number) for other in self._former_contacts[rank.number])
        for task, value in rank.state.items():
            known = self._restored[generation].setdefault(task, value)
            if known != value and boundary > 0:
                self.bad("two states of one task in one generation", str(task))
            if self._reference and value != self._reference[boundary][task]:
                self.bad("a wrong state is restored", f"task {task}, boundary {boundary}, rank {rank.number}")
            newest = generation == max(self.decisions)  # otherwise the rank is late, and its state no longer counts
            if newest and self._kept.get((task, boundary), value) != value:
                self.bad("a committed state has changed", f"task {task}, boundary {boundary}")
            key = (task, rank.number, generation)
            self._upto.pop(key, None)
        whole = self._restored[generation]
        if len(whole) == self._plan.tasks and not self._reference and self._plan.tasks <= 100:
            self._check_cut(dict(whole), boundary)

    def rescued(self, boundary: int, values: list[int]) -> None:
        """Check the states that a rescue would write."""
        if 0 <= self._plan.mismatch_at < boundary:
            self.bad("a rescue writes an epoch with a mismatched graph", str(boundary - 1))
        if not self._reference:
            self._check_cut(dict(enumerate(values)), boundary)
        elif values != self._reference[boundary]:
            self.bad("a rescue writes a wrong state", f"boundary {boundary}")

    def _check_cut(self, values: dict[int, int], boundary: int) -> None:
        """Check that the states of all tasks result from one run of the earlier epochs."""
        while boundary > 0:
            cut = tuple(values[task] for task in sorted(values))
            if cut in self._cuts:
                return
            before: dict[int, int] = {}
            for value in values.values():
                for task, of_it in self._made_of.get(value, {}).items():
                    if before.setdefault(task, of_it) != of_it:
                        self.bad("an inconsistent cut", f"task {task} at boundary {boundary - 1}")
            self._cuts.add(cut)
            if len(before) < len(values):
                return
            values, boundary = before, boundary - 1

    # ---- snapshots and commits ----

    def entered(self, rank: Rank, epoch: int) -> None:
        """Check how far a rank runs ahead."""
        member = rank.member
        assert member.decision is not None
        self._world.errors.check_epoch(rank)
        ahead = epoch - member.committed
        if ahead > self._plan.lookahead or (ahead > 0 and epoch < member.decision.boundary + AUDITED_EPOCHS):
            self.bad("a rank runs too far ahead", f"rank {rank.number} is in epoch {epoch}, {ahead} ahead")
        if epoch >= self._plan.epochs and not self._plan.by_shutdown:
            self.bad("a rank runs past the epochs of the job", str(epoch))

    def begun(self, host: Host, slot: Slot) -> None:
        """Check a slot that is about to be written."""
        old = host.slots.get(slot.id[:3])
        if old is not None and old.whole:
            self.bad("a complete snapshot is written again", str(slot.id))

    def completed(self, rank: Rank, slot: Slot) -> None:
        """Check a snapshot that has become complete."""
        snapshot = slot.id
        if rank.host.has_pieces_of(slot):
            self._completed[snapshot.task, snapshot.boundary].add((rank.host.name, snapshot.generation))
        self._wrote[snapshot[:3]] = slot.value
        whole = [
            other
            for other in rank.host.whole()
            if other.id.task == snapshot.task and self._is_true(other.id.boundary, other.id.generation)
        ]
        # A checkpoint may need one more, or have needed it until just now.
        if len(whole) > self._plan.slots + bool(self._plan.checkpoint_every):
            self.bad("a host keeps too many snapshots", f"{[s.id for s in whole]} on {rank.host.name}")

    def file_written(self, name: Name, task: int, value: int) -> None:
        """Check a file that was written from the live state, and has got its name."""
        if self._reference and value != self._reference[name.boundary][task]:
            self.bad("a checkpoint has a wrong state", f"{name}, task {task}")

    def listed(self, name: Name, exit_status: int) -> None:
        """Check a checkpoint of the live state that has got its manifest. A later run knows nothing else."""
        if self._plan.by_shutdown and name.boundary == self._plan.epochs and exit_status != 3:
            self.bad("a run that resumes from a checkpoint would go on past the end", str(name))

    def _check_safe_on_disk(self, point: CommitPoint) -> None:
        complete = self._world.checkpoints.complete
        is_complete = any(
            name.boundary == point.safe and self._is_true(point.safe, name.generation) for name in complete
        )
        if not is_complete and point.safe != point.end_boundary:
            self.bad("a boundary is safe although no checkpoint has it", str(point.safe))
        self._is_end_unsaved |= point.safe == point.end_boundary and not self._is_announced(point.safe)

    def _is_announced(self, boundary: int) -> bool:
        newest = self._world.etcd.keys.get(etcd_keys.NEWEST)
        return newest is not None and Name.read(newest.decode().split()[0]).boundary == boundary

    def published(self, host: Host) -> None:
        """Check the snapshots that a host publishes."""
        for slot in host.whole():
            if not host.has_pieces_of(slot):
                self.bad("a host publishes a snapshot without its pieces", f"{slot.id} on {host.name}")

    def recorded(self, rank: Rank, point: CommitPoint) -> None:
        """Check a commit that a rank acts on."""
        if point.safe <= self._safe or not self._is_true(point.safe, point.generation):
            return
        self._safe = point.safe
        self._world.log("boundary %d is safe (rank %d, generation %d)", point.safe, rank.number, point.generation)
        self._world.happens(Moment.SAFE, rank)
        if point.safe == self.decisions[0].first:
            return  # before it nothing is ever committed, and `init` may build it again
        if self._plan.is_on_disk(point.generation) and point.safe > self.decisions[point.generation].safe:
            self._check_safe_on_disk(point)
        if self._plan.is_on_disk(point.generation):
            return
        for task in range(self._plan.tasks):
            generations = [w for _, w in self._completed[task, point.safe] if self._is_true(point.safe, w)]
            if not generations:
                self.bad("a boundary is safe although a task has no snapshot of it", f"{point.safe}, task {task}")
            if self._plan.differing is not None:
                self._check_backups(task, point)
            value = self._wrote[task, point.safe, max(generations)]
            if self._kept.setdefault((task, point.safe), value) != value:
                self.bad("a committed state has changed", f"task {task}, boundary {point.safe}")

    def _check_backups(self, task: int, point: CommitPoint) -> None:
        decision = self.decisions[point.generation]
        have = {host for host, written in self._completed[task, point.safe] if self._is_true(point.safe, written)}
        if point.safe > decision.boundary and (lacking := decision.hosts_of(task) - have):
            self.bad("a boundary is safe although a backup lacks it", f"{point.safe}, task {task}, on {lacking}")

    def called(self, rank: Rank, task: int, start: int, stop: int) -> None:
        """Check calls of ``committed``."""
        if self.decisions[rank.member.generation].recording is not None:
            self.bad("a job that records runs a callback", f"task {task}")
        key = (task, rank.number, rank.member.generation)
        if self._upto.setdefault(key, start) != start:
            self.bad("committed is not called in order", f"task {task}, epoch {start}")
        if start > 0 and not self._calls[task, start - 1] and not self._undone:
            self.bad("committed is not called for an epoch", f"task {task}, epoch {start - 1}")
        if stop > self._safe and self._is_true(stop, rank.member.generation):
            self.bad("committed is called too early", f"task {task}, epoch {stop - 1}")
        self._check_graph_is_known(stop)
        self._upto[key] = stop
        for epoch in range(start, stop):
            self._calls[task, epoch] += 1

    def _check_graph_is_known(self, stop: int) -> None:
        """Check that no callback runs for an epoch with a mismatched graph.

        After a failure this is not checked. If a rank dies between the last snapshot of such an epoch and its commit,
        the next generation resumes from these snapshots.
        """
        if 0 <= self._plan.mismatch_at < stop:
            self.bad("a callback runs for an epoch with a mismatched graph", str(stop - 1))

    # ---- the end ----

    def exited(self, rank: Rank, tasks: tuple[int, ...]) -> None:
        """Check calls of ``exit``."""
        self._check_graph_is_known(self._plan.epochs)
        for task in tasks:
            self._exits[task] += 1
            if self._exits[task] > 1 and not self._world.newest().gone and not self._is_end_unsaved:
                self.bad("exit is called twice although no rank has died", f"task {task}")
            if rank.member.boundary != self._plan.epochs:
                self.bad("a job ends at the wrong boundary", str(rank.member.boundary))
            if self._reference and rank.state[task] != self._reference[-1][task]:
                self.bad("a wrong result", f"task {task}")

    def over(self, rank: Rank) -> None:
        """Check a rank that knows that the job is over."""
        self._over_in.add(rank.member.generation)
        assert rank.host.over is not None
        if rank.host.over.status != (3 if self._plan.by_shutdown else 0):
            self.bad("a job ends with a wrong status", str(rank.host.over.status))
        if self._safe < self._plan.epochs:
            self.bad("a job is over before it is safe", str(self._safe))

    def despaired(self, rank: Rank) -> None:
        """Check a rank that gives up because etcd is unreachable."""
        self._world.stats["gave up"] += 1
        self._despaired.add(rank.number)
        for source in rank.listens_to:
            if (rank.number, source) in self._left_behind:
                self.bad("a rank that is cut off does not learn that its generation is over", str(rank.number))

    def left(self, rank: Rank) -> None:
        """Check a rank that leaves."""
        wanted = 3 if self._plan.by_shutdown else 0
        if rank.left == wanted and self._safe >= self._plan.epochs:
            self._left_ok = True

    def judge(self, endless: bool) -> None:
        """Check how the simulation ended."""
        world = self._world
        stuck = [rank.number for rank in world.ranks if rank.runs]
        if endless:
            state = [(r.number, r.member.phase.name, r.member.generation) for r in world.ranks]
            self.bad("the job never ends", str(state))
        if stuck:
            members = [(rank.number, rank.member) for rank in world.ranks if rank.runs]
            state = [(number, m.phase.name, m.generation, m.boundary) for number, m in members]
            self.bad("the job hangs", str(state))
        self._check_status()
        if self._plan.placement == "steps" and max(self.decisions) > 0:
            self.bad("a job with tg.steps goes on without one of its ranks")
        if {fault.kind for fault in self._plan.faults} <= set(SUSPENSIONS) and self._world.newest().gone:
            self.bad("a job that was only suspended has lost ranks")
        if world.stats["WIPE"] or (self._ending is not None and self._ending.message):
            return
        if self._left_ok and self._plan.mismatch_at >= 0:
            self.bad("a job with a mismatched graph succeeds")
        if not self._left_ok:
            if any(rank.left is not None and rank.up for rank in world.ranks):
                self._check_nobody()
            return
        gaps = [
            (task, epoch)
            for task in range(self._plan.tasks)
            for epoch in range(self._plan.epochs)
            if not self._calls[task, epoch]
        ]
        if gaps and not self._undone:
            self.bad("committed is not called for an epoch", str(gaps))
        if any(not self._exits[task] for task in range(self._plan.tasks)):
            self.bad("exit is not called for every task", str(self._exits))

    def _check_status(self) -> None:
        """Check the exit status that a launcher returns.

        A launcher that continues after a death returns the status of a rank that leaves with another status than 0. So
        0 means that the job finished, unless all ranks that could say otherwise were killed.
        """
        left = [rank.left for rank in self._world.ranks if rank.left is not None]
        if self._ending is not None and not self._ending.message:  # `_ended` has checked that the job finished
            return
        newest = [self._world.ranks[number] for number in self._world.newest().live]
        if left and not any(left) and not self._left_ok and any(rank.up and rank.host.up for rank in newest):
            self.bad("the launcher returns 0, but the job did not finish")

    def _check_nobody(self) -> None:
        """Check a job that all ranks left without an ending.

        Only ranks that were declared dead, or that have lost etcd, may do so.
        """
        newest = self.decisions[max(self.decisions)]
        listed = [self._world.ranks[r] for r in newest.live if etcd_keys.dead_key(r) not in self._world.etcd.keys]
        left = [rank.number for rank in listed if rank.up and rank.host.up and rank.number not in self._despaired]
        if left:
            self.bad("ranks left without an end of the job", str(left))
