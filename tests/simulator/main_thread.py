"""The simulated main thread of a rank: it runs tasks, executes actions, and handles messages.

The tasks form a ring. In each epoch every task sends its state to its neighbors, and computes its next state from its
own and theirs. Half of the values are sent by rendezvous, which reads the sender's memory late. If a restore has
overwritten that memory, the receiver gets garbage. In some schedules the values travel by a collective instead.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from taskgraph.core.protocol import etcd_keys, messages
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.collective_plan import plan
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.failover import Over
from taskgraph.core.protocol.history import in_current_history
from taskgraph.core.protocol.inventory import NO_END, SnapshotId
from taskgraph.core.protocol.member import RankPhase
from taskgraph.core.protocol.messages import ALWAYS, Fate, Topic, fate, is_cut_off
from taskgraph.core.protocol.rollback import Failure, FailureDue, has_effects
from taskgraph.core.protocol.shared_pieces import WaitingCopies
from taskgraph.core.protocol.snapshot_plan import Vote
from taskgraph.ids import CollectiveId
from tests.simulator.graphs import Graphs
from tests.simulator.parts import Rank, Slot
from tests.simulator.replicas import ReplicaChecks
from tests.simulator.schedules import Moment
from tests.simulator.strides import Stride

if TYPE_CHECKING:
    from tests.simulator.world import World

FENCE_DELAY = 5.0


class Message(NamedTuple):
    """A message on its way between two ranks."""

    source: int
    generation: int
    kind: str
    body: Any
    rendezvous: bool = False


def generation_of(message: Message, own: int, tag_bits: int) -> int:
    """Return the generation of a message. The receiver reads it from the header.

    Tags do not contain it. `tag_bits` is for the mutation that reads the generation from a few bits of the tag.
    """
    return message.generation


def source_of(action: messages.Restore) -> Name | None:
    """Return the checkpoint that fills rebuilt tasks."""
    return action.checkpoint


class Value(NamedTuple):
    """A value that a channel carries."""

    epoch: int
    task: int
    source: int
    value: Any
    garbage: bool = False


class MainThreads:
    """The main threads of all ranks."""

    def __init__(self, world: World) -> None:
        self._world, self._replicas = world, ReplicaChecks(world)
        self._tasks = world.schedule.tasks

    # ---- the loop ----

    def poll(self, rank: Rank) -> None:
        """Do everything that a rank can do now."""
        world = self._world
        if rank.runs and rank.stopped_until > world.now:
            world.after(rank.stopped_until - world.now + 1e-6, self.poll, rank)
            return
        while rank.runs and not rank.busy:
            member = rank.member
            offered = rank.offered
            if offered is not None and offered[0].generation > member.generation:
                rank.offered = None
                self._adopt(rank, *offered)
            elif rank.abort > member.generation and member.phase not in (RankPhase.AWAY, RankPhase.LEFT):
                self.interrupt(rank)
            elif rank.actions:
                self._do(rank, rank.actions.popleft())
            elif rank.inbox:
                self._handle(rank, rank.inbox.popleft())
            elif world.pieces.review(rank):
                continue
            elif member.phase is not RankPhase.RUNNING or not self._advance(rank):
                return

    def interrupt(self, rank: Rank) -> None:
        """Let a rank leave its generation."""
        rank.actions.clear()
        rank.member.interrupted()

    def _adopt(self, rank: Rank, decision: Any, history: dict[int, int]) -> None:
        world = self._world
        rank.actions.clear()
        rank.values.clear()
        rank.waiting = WaitingCopies()
        rank.sent = False
        rank.run += 1
        world.checks.adopted(rank, decision)
        world.errors.adopt(rank, decision)
        rank.stride = rank.stride or Stride(world, rank)
        rank.stride.adopt(decision)
        held = [slot.id for slot in rank.host.whole()]
        rank.actions.extend(rank.member.adopt(decision, history, held))
        if self._world.schedule.mismatch_at >= 0:
            rank.graphs = rank.graphs or Graphs(world, rank)
            rank.graphs.adopt(decision)
        self.listen(rank, rank.member.contacts)
        early, rank.stash = rank.stash, []
        rank.inbox.extendleft(reversed(early))
        if has_effects(decision.recording):
            world.checkpoints.adopted(rank, decision)
        world.moves.adopted(rank, decision)
        world.log("rank %d adopts generation %d at boundary %d", rank.number, decision.generation, decision.boundary)
        world.happens(Moment.ADOPT, rank)

    def later(self, rank: Rank, duration: float, what: Callable[[Rank], None]) -> None:
        """Keep the main thread busy for some time, then call `what`, unless the rank has entered another generation."""
        world = self._world
        rank.busy = True
        run = rank.run

        def end() -> None:
            if rank.stopped_until > world.now:
                world.after(rank.stopped_until - world.now + 1e-6, end)
                return
            rank.busy = False
            if rank.runs and rank.run == run:
                what(rank)
            self.poll(rank)

        world.after(duration, end)

    # ---- actions ----

    def _may_act(self, rank: Rank) -> bool:
        return messages.may_act(rank.member.generation, rank.host.floor)

    def _do(self, rank: Rank, action: messages.RankAction) -> None:
        if rank.member.phase is not RankPhase.LEFT and not self._may_act(rank):
            self.interrupt(rank)
            return
        _DO[type(action)](self, rank, action)

    def _send_order(self, rank: Rank, action: messages.Send) -> None:
        body = action.topic, action.data
        if action.topic is Topic.FENCED and rank.number != rank.member.decision.live[0]:
            # These notices draw no random delay, so that their number does not change the course of a schedule.
            notice = Message(rank.number, rank.member.generation, "control", body)
            self._world.after(FENCE_DELAY, self._arrive, self._world.ranks[action.to], notice)
        else:
            self.send(rank, action.to, "control", body)

    def _purge(self, rank: Rank, action: messages.Purge) -> None:
        self._world.pieces.purge(rank.host, action.history)
        for key, slot in list(rank.host.slots.items()):
            if slot.whole and not in_current_history(slot.id.boundary, slot.id.generation, action.history):
                del rank.host.slots[key]

    def _restore(self, rank: Rank, action: messages.Restore) -> None:
        world = self._world
        if not world.errors.restoring(rank):
            return
        committed_called = {}
        state = {}
        for snapshot in action.snapshots:
            slot = rank.host.slots.get(snapshot[:3])
            if slot is None or not slot.whole or not rank.host.has_pieces_of(slot):
                world.checks.bad("a published snapshot is gone", f"{snapshot} on rank {rank.number}")
            assert slot is not None
            state[snapshot.task], committed_called[snapshot.task] = slot.value, slot.committed_called
        for task in action.rebuild:
            source = source_of(action)
            if source is None:
                state[task] = world.checks.initial(task, action.boundary)
            else:
                state[task], committed_called[task] = world.checkpoints.complete[source][task]
        rank.state = state
        world.checks.restored(rank, action.boundary)

        def done(rank: Rank) -> None:
            rank.actions.extend(
                rank.member.restored(committed_called, self._replicas.of(rank), world.on_disk.slots(rank))
            )
            self.listen(rank, rank.member.contacts)
            world.happens(Moment.RESTORED, rank)

        self.later(rank, world.delay(0.3), done)

    def _digest(self, rank: Rank, action: messages.DigestReplicas) -> None:
        digests = self._replicas.digests(rank)
        self.later(rank, self._world.delay(0.1), lambda rank: rank.actions.extend(rank.member.digested(digests)))

    def _dispute(self, rank: Rank, action: messages.Dispute) -> None:
        self._replicas.dispute(rank, action)

    def _snapshot(self, rank: Rank, action: messages.TakeSnapshot) -> None:
        self._replicas.saving(rank)
        slots = [
            Slot(snapshot, rank.state[snapshot.task], committed_called)
            for snapshot, committed_called in zip(action.snapshots, action.committed_called, strict=True)
        ]

        for slot in slots:
            slot.pieces = self._world.pieces.of(slot.id.task, action.boundary, slot.value)

        def done(rank: Rank) -> None:
            rank.actions.extend(rank.member.snapshot_taken())

        def write(rank: Rank) -> None:
            self._write(rank, slots, done)
            self._world.happens(Moment.SNAPSHOT, rank)

        self._world.pieces.add(rank, action.boundary, [piece for slot in slots for piece in slot.pieces], write)

    def _write_checkpoint(self, rank: Rank, action: messages.WriteCheckpoint) -> None:
        self._replicas.saving(rank)
        self._world.on_disk.write(rank, action)

    def _write(self, rank: Rank, slots: Iterable[Slot], then: Callable[[Rank], None]) -> None:
        """Write slots: incomplete at first, complete some time later, unless the floor has risen meanwhile."""
        host, generation = rank.host, rank.member.generation
        for slot in slots:
            self._world.checks.begun(host, slot)
            host.slots[slot.id[:3]], slot.writer = slot, (rank.number, generation)

        def done(rank: Rank) -> None:
            if messages.may_act(generation, host.floor):
                for slot in slots:
                    slot.whole = host.changed = True
                    self._world.checks.completed(rank, slot)
                then(rank)
            else:
                for slot in slots:
                    if host.slots.get(slot.id[:3]) is slot:
                        del host.slots[slot.id[:3]]
                self.interrupt(rank)

        self.later(rank, self._world.delay(0.2), done)

    def _replicate(self, rank: Rank, action: messages.Replicate) -> None:
        slot = rank.host.slots.get(action.snapshot[:3])
        if slot is None or not slot.whole:
            self._world.checks.bad("a snapshot to be copied is gone", f"{action.snapshot} on rank {rank.number}")
        assert slot is not None
        body = (action.snapshot, action.base, action.commit_point, slot.value, slot.committed_called, slot.pieces)
        self.send(rank, action.to, "copy", body)

    def _record(self, rank: Rank, action: messages.RecordCommit) -> None:
        host = rank.host
        host.commit_point = max(host.commit_point, action.commit_point)
        self._world.checks.recorded(rank, action.commit_point)
        if self._world.schedule.differing is not None:
            self._free_own(rank, action.commit_point.safe)
        elif action.commit_point.safe > host.freed_below or host.changed:
            host.changed, host.freed_below = False, action.commit_point.safe
            for key, slot in list(host.slots.items()):
                if slot.whole and slot.id.boundary < action.commit_point.safe and slot.id.boundary != host.held_back:
                    del host.slots[key]
        self._world.checkpoints.recorded(rank, action.commit_point.safe)
        self._world.happens(Moment.COMMIT, rank)

    def _free_own(self, rank: Rank, safe: int) -> None:
        """Free all pieces below the safe boundary, but no snapshot that another rank of the generation has written."""
        host = rank.host
        self._world.pieces.free_below(host, safe)
        for slot in host.whole():
            is_own = slot.writer[0] == rank.number or slot.writer[1] < rank.member.generation
            if is_own and slot.id.boundary < safe and slot.id.boundary != host.held_back:
                del host.slots[slot.id[:3]]

    def _committed(self, rank: Rank, action: messages.CallCommitted) -> None:
        if has_effects(rank.rollbacks.recording):
            self._world.checks.called(rank, action.task, action.start, action.stop)

    def _run_epoch(self, rank: Rank, action: messages.RunEpoch) -> None:
        rank.epoch, rank.sent = action.epoch, False
        rank.stride.begin(action.epoch)

    def _explain_mismatch(self, rank: Rank, action: messages.ExplainMismatch) -> None:
        assert rank.graphs is not None
        rank.graphs.explain_mismatch(action.epoch)

    def _exit(self, rank: Rank, action: messages.CallExit) -> None:
        self._world.checks.exited(rank, action.tasks)
        self.later(rank, self._world.delay(0.2), lambda rank: rank.actions.extend(rank.member.exited()))
        self._world.happens(Moment.LAST, rank)

    def _mark_over(self, rank: Rank, action: messages.MarkOver) -> None:
        rank.host.over = Over(rank.member.generation, action.status)
        self._world.checks.over(rank)
        self._world.log("rank %d knows that the job is over", rank.number)
        self._world.happens(Moment.OVER, rank)

    def _conclude(self, rank: Rank, action: messages.Conclude) -> None:
        world = self._world
        assert rank.sidecar is not None
        world.happens(Moment.CONCLUDE, rank)
        generation = rank.member.generation
        if rank.sidecar.failover.must_write(generation):
            write = etcd_keys.end_job(Ending(status=action.status), etcd_keys.excluded_by_decision(generation))
            world.sidecars.transact(rank.sidecar, write)
        else:
            rank.actions.extend(rank.member.concluded())

    def _leave(self, rank: Rank, action: messages.Leave) -> None:
        self._world.log("rank %d leaves with status %d", rank.number, action.ending.status)
        rank.left = action.ending.status
        self._world.checks.left(rank)

    def _await_newer_decision(self, rank: Rank, action: messages.AwaitNewerDecision) -> None:
        self._world.checks.bad("a published snapshot is gone", f"{action.snapshot} on rank {rank.number}")

    def ended(self, rank: Rank, ending: Ending, *, everywhere: bool = True) -> None:
        """Notify a main thread that the job is over."""

        def leave() -> None:
            if rank.runs:
                if rank.stopped_until > self._world.now or rank.busy:
                    self._world.after(1 + max(0.0, rank.stopped_until - self._world.now), leave)
                    return
                rank.actions.clear()
                rank.actions.extend(rank.member.ended(ending, everywhere=everywhere))
                rank.abort = -1
                rank.offered = None
                self.poll(rank)

        self._world.after(self._world.delay(0.1), leave)

    # ---- messages ----

    def send(self, rank: Rank, to: int, kind: str, body: Any, *, generation: int | None = None) -> None:
        """Send a message with a random delay. Messages between two ranks stay in order."""
        world = self._world
        if kind == "value":  # values flow both ways, and both ranks open a receive when they compose the epoch
            self.listen(rank, {to})
        elif to not in rank.member.contacts and body != (Topic.FENCED, b""):
            world.checks.bad("a message goes to a rank that may not listen", f"from {rank.number} to {to}: {body}")
        if rank.graphs is not None and generation is None and _is_counted(kind, body):
            rank.graphs.sent += 1
        rendezvous = kind == "value" and world.rng.random() < 0.5
        pair = (rank.number, to)
        scale = 8.0 if rendezvous and world.rng.random() < world.schedule.late else 0.4
        at = max(world.fifo[pair] + 1e-6, world.now + world.delay(scale * world.schedule.link))
        world.fifo[pair] = at
        sent_in = rank.member.generation if generation is None else generation
        world.after(
            at - world.now, self._arrive, world.ranks[to], Message(rank.number, sent_in, kind, body, rendezvous)
        )

    def listen(self, rank: Rank, sources: set[int]) -> None:
        """Let a rank receive from further ranks."""
        rank.listens_to |= sources
        rank.inbox.extendleft(message for message in reversed(rank.unheard) if message.source in sources)
        rank.unheard = [message for message in rank.unheard if message.source not in sources]

    def _arrive(self, rank: Rank, message: Message) -> None:
        if not rank.runs:
            return
        rank.inbox.append(message)
        self.poll(rank)

    def _handle(self, rank: Rank, message: Message) -> None:
        member = rank.member
        if message.kind != "value" and message.source not in rank.listens_to:
            rank.unheard.append(message)
            return
        if message.kind == "control" and message.body[0] is Topic.FENCED:
            self._world.log("rank %d learns that its generation is over, and leaves", rank.number)
            rank.left = 0
            return
        if message.kind == "control" and message.body[0] in ALWAYS:
            rank.actions.extend(member.receive(message.source, *message.body))
            return
        listed = member.decision is not None and message.source in member.decision.host_of
        generation = generation_of(message, member.generation, self._world.schedule.tag_bits)
        match fate(member.generation, generation, member.phase is RankPhase.AWAY or not self._may_act(rank)):
            case Fate.DELIVER:
                self._deliver(rank, message)
            case Fate.KEEP:
                rank.stash.append(message)
            case Fate.DRAIN if is_cut_off(member.generation, generation, listed):
                self.send(rank, message.source, "control", (Topic.FENCED, b""))

    def _deliver(self, rank: Rank, message: Message) -> None:
        member = rank.member
        if message.generation != member.generation:
            self._world.checks.bad("a message crosses generations", str(message))
        if rank.graphs is not None and _is_counted(message.kind, message.body):
            rank.graphs.received += 1
        if message.kind == "value":
            value = self._pulled(rank, message)
            if value is None:
                return
            rank.values[value.epoch, value.task, value.source] = value
        elif message.kind == "halt":
            rank.stride.lookahead.receive(message.source, *message.body)
        elif message.kind == "compose":
            assert rank.graphs is not None
            rank.graphs.receive(message.source, message.body)
        elif message.kind == "copy" and (message.body[-1] or rank.waiting.copies):
            rank.waiting.add(message.source, message.body[0], message.body[-1], message)
        elif message.kind in ("copy", "copy with pieces"):
            self._copy(rank, message)
        elif message.kind == "want pieces":
            self._world.pieces.send(rank, message.source, message.body)
        elif message.kind == "pieces":
            self._world.pieces.store(rank, message.body)
        else:
            topic, data = message.body
            if topic is Topic.ACK and member.decision is not None and member.generation > 0:
                self._world.happens(Moment.REFILLED, rank)
            rank.actions.extend(member.receive(message.source, topic, data))

    def _pulled(self, rank: Rank, message: Message) -> Value | None:
        """Return the value of a message, or None. Rendezvous reads it from the sender's memory only now."""
        value: Value = message.body
        sender = self._world.ranks[message.source]
        if not message.rendezvous:
            return value
        if not sender.up or not sender.host.up:
            return None
        if sender.member.generation == message.generation:
            return value
        if rank.number in sender.member.decision.host_of:
            self._world.checks.bad("a survivor receives memory that a restore has overwritten", str(message))
        self._world.stats["garbage received"] += 1
        garbage = hash((value.value, "garbage", self._world.now))
        is_gathered = isinstance(value.value, tuple)
        return value._replace(value=(garbage,) * len(value.value) if is_gathered else garbage, garbage=True)

    def _copy(self, rank: Rank, message: Message) -> None:
        """Process the copy of a snapshot, which may be sent as a change of an earlier one."""
        slot, base, commit_point, value, committed_called, pieces = message.body
        whole = [held.id for held in rank.host.whole()]
        rank.unusable = None
        if base is not None and self._world.rng.random() < 0.02:  # the base exists, but cannot be used
            rank.unusable = base
            whole = [snapshot for snapshot in whole if snapshot[:3] != base[:3]]
        self._world.happens(Moment.COPY, rank)
        for action in rank.member.copy_arrived(message.source, slot, base, commit_point, whole):
            if isinstance(action, messages.Store):
                rank.actions.append(Arrived(action, value, committed_called, pieces))
            else:
                rank.actions.append(action)

    def _arrived(self, rank: Rank, action: Arrived) -> None:
        store, value, committed_called, pieces = action
        if store.base is not None and not self._has(rank, store.base):
            self._world.checks.bad("a change is stored without its base", str(store))

        def done(rank: Rank) -> None:
            rank.actions.extendleft(reversed(rank.member.stored(store.source, store.snapshot)))

        self._write(rank, [Slot(store.snapshot, value, committed_called, pieces)], done)

    def _has(self, rank: Rank, snapshot: SnapshotId) -> bool:
        slot = rank.host.slots.get(snapshot[:3])
        return slot is not None and slot.whole and rank.unusable != snapshot

    # ---- epochs ----

    def neighbors(self, task: int) -> list[int]:
        """Return the tasks that a task exchanges values with."""
        return sorted({(task + 1) % self._tasks, (task - 1) % self._tasks} - {task})

    def _advance(self, rank: Rank) -> bool:
        member = rank.member
        assert member.decision is not None
        layout, epoch = member.decision.layout, rank.epoch
        mine = layout.primaries_of(rank.number)
        if rank.stride.is_over:
            return rank.stride.report()
        if not rank.sent:
            if self._world.now < rank.held_until:
                return False
            try:
                if not rank.stride.enters(epoch):
                    return True
            except FailureDue as due:
                self._world.errors.fail(rank, due.failure)
                return True
            rank.sent = True
            rank.activity += 1
            self._world.checks.entered(rank, epoch)
            if rank.graphs is not None:
                rank.graphs.compose(epoch)
            for task in () if self._world.schedule.by_collective else mine:
                for other in self.neighbors(task):
                    value = Value(epoch, other, task, rank.state[task])
                    to = layout.primary(other)
                    if to == rank.number:
                        rank.values[epoch, other, task] = value
                    else:
                        self.send(rank, to, "value", value)
        if mine and self._world.schedule.by_collective:
            self._gather(rank, mine, epoch)
        if not all((epoch, task, other) in rank.values for task in mine for other in self.neighbors(task)):
            return False
        schedule = self._world.schedule
        if 1 in mine and 0 <= schedule.mismatch_at <= epoch and not schedule.mismatch_is_quiet:
            return False  # it waits for the value that no task sends
        self._compute(rank, mine, epoch)
        return True

    def _gather(self, rank: Rank, mine: tuple[int, ...], epoch: int) -> None:
        """Go on with an allgather of all states. Once it is complete, each task takes the values of its neighbors."""
        decision = rank.member.decision
        assert decision is not None
        ranks = [decision.layout.primary(task) for task in range(self._tasks)]
        work = plan(CollectiveId("allgather", "", range(self._tasks)), ranks, decision.host_of, rank.number)
        keys = [(epoch, ~part.start, part.end) for part in work.parts]  # no channel has a negative task
        for index, part in reversed(list(enumerate(work.parts))):
            halves = [rank.values.get(keys[at]) for at, half in enumerate(work.parts) if half.parent == index]
            if keys[index] not in rank.values and part.source is None and None not in halves:
                states = sum((half.value for half in halves), ()) if halves else (rank.state[part.start],)
                rank.values[keys[index]] = Value(*keys[index], states, any(half.garbage for half in halves))
            if keys[index] in rank.values and (epoch, "sent", index) not in rank.values:
                rank.values[epoch, "sent", index] = rank.values[keys[index]]
                for task in part.to:
                    self.send(rank, ranks[task], "value", rank.values[keys[index]])
        if (whole := rank.values.get(keys[0])) is not None:
            for task in mine:
                for other in self.neighbors(task):
                    rank.values[epoch, task, other] = Value(epoch, task, other, whole.value[other], whole.garbage)

    def _compute(self, rank: Rank, mine: tuple[int, ...], epoch: int) -> None:
        world = self._world
        duration = world.delay(0.5) if mine else 0.0
        if mine and world.schedule.slow and world.rng.random() < 0.06:
            duration = world.rng.choice([15.0, 60.0])
        if world.schedule.lookahead and 0 in mine and epoch + 1 == world.schedule.epochs:
            duration *= 20  # others get beyond the epoch in which this task ends the job
        if world.schedule.holds_gil:
            rank.gil_until = world.now + duration
            assert rank.sidecar is not None
            world.sidecars.sleep(rank.sidecar, rank.gil_until)
        self.later(rank, duration, lambda rank: self._computed(rank, mine, epoch))

    def _computed(self, rank: Rank, mine: tuple[int, ...], epoch: int) -> None:
        world = self._world
        used = {(task, other): rank.values.pop((epoch, task, other)) for task in mine for other in self.neighbors(task)}
        garbage = any(value.garbage for value in used.values())
        if (garbage and world.rng.random() < 0.5) or (rank.failing and mine):
            self._raise(rank, real=rank.failing and not garbage)
            return
        if world.errors.interrupts(rank, mine, epoch):
            return
        beyond = epoch + 1 - world.schedule.epochs
        if beyond > 0 and mine and world.rng.random() < 0.2:
            self._raise(rank, real=False)
            return
        world.stats["garbage computed"] += garbage
        for task in mine:
            values = [(other, used[task, other].value) for other in self.neighbors(task)]
            rank.state[task] = world.checks.step(task, epoch, rank.state[task], values)
        asked = NO_END
        if world.schedule.by_shutdown and beyond == 0 and 0 in mine:
            asked = 3
        elif beyond > 0 and mine and world.rng.random() < 0.5:
            asked = 9
        rank.epoch, rank.sent = epoch + 1, False
        rank.stride.computed(epoch, asked, 0 if rank.graphs is None else rank.graphs.balance)
        if rank.stride.is_over:
            rank.stride.report()

    def vote(self, boundary: int) -> Vote:
        """Return what a rank thinks of a snapshot at a boundary. Each has its own clock, so the ranks disagree."""
        schedule = self._world.schedule
        if schedule.every is not None:
            return Vote.LATER
        if schedule.checkpoint_every and boundary % schedule.checkpoint_every == 0:
            return Vote.NEEDED
        if schedule.has_small_state:
            return self._world.rng.choices(list(Vote), [3, 3, 0.7, 0.3, 0.1, 0, 0, 0.1])[0]
        return self._world.rng.choices(list(Vote), [0, 0, 0, 6, 1 + schedule.seed % 3, 0, 0, 0.3])[0]

    def _raise(self, rank: Rank, *, real: bool) -> None:
        """Raise an exception in user code. One that is not real comes from garbage, or from beyond the end."""
        ending = Ending(status=1, message="real" if real else "false")
        self._world.errors.fail(rank, Failure(ending, epoch=rank.epoch))


def _is_counted(kind: str, body: Any) -> bool:
    # A copy that has waited for its pieces is delivered a second time, under another kind.
    return kind not in ("compose", "copy with pieces") and not (kind == "control" and body[0] in ALWAYS)


class Arrived(NamedTuple):
    """A received copy to be stored, with its content."""

    store: messages.Store
    value: int
    committed_called: int
    pieces: tuple[bytes, ...]


_DO: dict[type, Any] = {
    messages.Send: MainThreads._send_order,
    messages.DigestReplicas: MainThreads._digest,
    messages.Dispute: MainThreads._dispute,
    messages.Purge: MainThreads._purge,
    messages.Restore: MainThreads._restore,
    messages.TakeSnapshot: MainThreads._snapshot,
    messages.WriteCheckpoint: MainThreads._write_checkpoint,
    messages.Replicate: MainThreads._replicate,
    messages.RecordCommit: MainThreads._record,
    messages.CallCommitted: MainThreads._committed,
    messages.RunEpoch: MainThreads._run_epoch,
    messages.ExplainMismatch: MainThreads._explain_mismatch,
    messages.CallExit: MainThreads._exit,
    messages.MarkOver: MainThreads._mark_over,
    messages.Conclude: MainThreads._conclude,
    messages.Leave: MainThreads._leave,
    messages.AwaitNewerDecision: MainThreads._await_newer_decision,
    Arrived: MainThreads._arrived,
}
