"""Decide what a rank does next: the state machine of one rank, with events as input and actions as output.

`Member` decides what the main thread of a rank does about generations, commits and snapshots. The worker
(`taskgraph.core.engine.worker.worker`) reports each event by calling a method, and executes the actions that the method
returns (`taskgraph.core.protocol.messages`).

Rule 1: between two generations, a rank only waits for the next decision or for the end of the job.
Rule 2: an epoch begins when the previous epoch is committed and its snapshot, if one is due, is complete. With a
lookahead, the rule applies to strides of epochs, and the commit may lag one stride further behind
(`taskgraph.core.protocol.strides`).
Rule 3: the task methods ``init``, ``committed`` and ``exit`` are never called while an epoch runs.

Nothing here does I/O or reads a clock, so the simulator can run this same code through random schedules of failures.
The order of the returned actions matters: between any two of them, the worker may die or find that its generation has
ended.

Real jobs use a subclass with a fast path for ordinary epochs (`taskgraph.core.protocol.fast_member`).
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping
from enum import Enum, auto

from taskgraph.core.protocol import messages as do
from taskgraph.core.protocol import on_disk, replication
from taskgraph.core.protocol.agreement import ReplicaAgreement
from taskgraph.core.protocol.commit import Commit, CommitProgress, Contribution, Watermarks
from taskgraph.core.protocol.contacts import group_contacts, layout_contacts
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.inventory import NO_END, CommitPoint, SnapshotId
from taskgraph.core.protocol.refusals import Refusals
from taskgraph.core.protocol.replication import OwnSnapshots, Sending, arrived
from taskgraph.core.protocol.snapshot_plan import ON_DISK, SLOTS, SnapshotPlan, Vote
from taskgraph.core.protocol.strides import UNBOUNDED, Strides, may_finish
from taskgraph.ids import Epoch, Host, Rank, ReplicatedId, TaskId


class RankPhase(Enum):
    """What the main thread of a rank is doing."""

    AWAY = auto()
    """Waiting between two generations."""
    RESTORING = auto()
    RUNNING = auto()
    """Running an epoch."""
    SAVING = auto()
    """Taking a snapshot."""
    WAITING = auto()
    """Waiting for a commit, for a free slot, or until a late snapshot is safe."""
    ENDING = auto()
    """The last epoch is committed, but its snapshot is not safe yet, or some ranks have not called ``exit`` yet."""
    OVER = auto()
    """This rank knows that the job is over; other ranks may not know it yet."""
    LEFT = auto()


class CommitCallbacks:
    """Tracks for which epochs the ``committed`` method of each of this rank's tasks has been called, in one generation.

    Attributes
    ----------
    lowest
        ``committed`` has returned for all epochs below this one, on all tasks of this rank. This minimum is cached,
        because most messages need it and a rank may have thousands of tasks.
    """

    def __init__(self) -> None:
        self._next: dict[TaskId, Epoch] = {}
        self.lowest: Epoch = UNBOUNDED

    def next_of(self, task: TaskId) -> Epoch:
        """Return the first epoch for which ``committed`` of a task has not been called."""
        return self._next[task]

    def restored(self, task: TaskId, recorded: Epoch, known_safe: Epoch) -> None:
        """Set the next epoch of a restored task from `recorded`, the value stored in its snapshot."""
        self._next[task] = resumes_at(recorded, known_safe)
        self.lowest = min(self.lowest, self._next[task])

    def due(self, safe: Epoch) -> list[do.CallCommitted]:
        """Return the outstanding ``committed`` calls for all epochs below `safe`, and count them as made."""
        if self.lowest >= safe:
            return []
        calls = []
        for task, first in self._next.items():
            if first < safe:
                calls.append(do.CallCommitted(task, first, safe))
                self._next[task] = safe
        self.lowest = min(self._next.values())
        return calls

    def level(self, safe: Epoch) -> Epoch | None:
        """Return the boundary, at most `safe`, up to which ``committed`` has been called for every task.

        Return None if some tasks are below `safe` and the tasks are not all at the same boundary.
        """
        if self.lowest >= safe:
            return safe
        return self.lowest if max(self._next.values()) == self.lowest else None

    def catch_up(self, called: Epoch) -> None:
        """Record that the fast path has called ``committed`` of every task for all epochs below `called`."""
        self._next = dict.fromkeys(self._next, called)
        self.lowest = min(self._next.values(), default=UNBOUNDED)

    def exited(self, tasks: Iterable[TaskId], end: Epoch) -> None:
        """Count ``exit`` as one more call after the last ``committed`` of `tasks`, which end at the boundary `end`.

        The watermark for ``committed`` then also shows the root when all tasks have exited (`CommitProgress.is_over`).
        """
        for task in tasks:
            self._next[task] = end + 1
        self.lowest = min(self._next.values(), default=UNBOUNDED)


def resumes_at(recorded: Epoch, known_safe: Epoch) -> Epoch:
    """Return the first epoch for which ``committed`` is called after a restore.

    The answer is `recorded`, the value stored in the snapshot. Continuing from the safe boundary `known_safe` would
    skip calls: a boundary becomes safe before ``committed`` is called for the epochs below it, and the rank may have
    died in between. `known_safe` is passed only so that the simulator can try that wrong rule.
    """
    return recorded


NOTHING: do.RankActions = ()


class Member:
    """The state machine of one rank, through all generations.

    Parameters
    ----------
    epochs
        The number of epochs of the job. None: the job runs until a task asks it to end.
    every
        The number of epochs between two snapshots. None: the ranks vote on each snapshot
        (`taskgraph.core.protocol.snapshot_plan`).
    checkpoint_every
        The number of epochs between two checkpoints, if the interval is given in epochs. A stride never extends past a
        boundary at which such a checkpoint is due.

    Attributes
    ----------
    generation
        The newest generation that this rank has adopted; -1 if none.
    boundary
        The newest boundary that this rank has reached at the end of a stride.
    contacts
        The ranks from which the worker must receive messages (`core.protocol.contacts`). Both `adopt` and `restored`
        update the set.
    """

    def __init__(
        self, rank: Rank, host: Host, *, epochs: int | None, every: int | None, checkpoint_every: int | None = None
    ) -> None:
        self._rank = rank
        self._host = host
        self._epochs = self._job_epochs = epochs
        self._grid = every or checkpoint_every
        self._first_plan = SnapshotPlan(every)
        self._exited: set[TaskId] = set()
        self._keeps_backups = True
        self.phase = RankPhase.AWAY
        self.generation = -1
        self.boundary: Epoch = -1
        self.decision: Decision | None = None
        self.contacts: set[Rank] = set()

    @property
    def has_backups(self) -> bool:
        """Whether snapshots of this rank are copied to other hosts."""
        return self._snapshots.have_backups

    @property
    def is_behind(self) -> bool:
        """Whether a backup has not acknowledged the newest snapshot yet."""
        return self._snapshots.is_behind

    @property
    def plan(self) -> SnapshotPlan:
        """The plan of which boundaries get a snapshot. Any thread may read it."""
        return self._first_plan if self.decision is None else self._progress.plan

    @property
    def saves_next(self) -> bool:
        """Whether a snapshot is due at the end of the running stride."""
        return self._progress.plan.is_due(self.strides.after(self.boundary))

    @property
    def strides(self) -> Strides:
        """How the epochs are grouped into strides, each of which is committed as a whole."""
        return self._progress.strides

    @property
    def committed(self) -> Epoch:
        """The boundary up to which this rank knows all epochs to be committed."""
        return self._progress.committed

    @property
    def exit_status(self) -> int:
        """The status of the job, or `NO_END` while its end is not decided."""
        return self._progress.exit_status

    @property
    def ran_out(self) -> bool:
        """See `CommitProgress.ran_out`."""
        return self._progress.ran_out

    @property
    def may_finish(self) -> bool:
        """Whether `finished` may be called for the running stride."""
        return may_finish(self.boundary, self._progress.committed) or self._progress.end_boundary >= 0

    @property
    def lacks_slot(self) -> bool:
        """Whether this rank is waiting only for a free slot. A slot is freed once the backups have their copies."""
        return self.phase is RankPhase.WAITING and self._snapshots.are_pending and self.committed >= self.boundary

    @property
    def safe(self) -> Epoch:
        """The newest boundary that this rank knows to be safe."""
        return self._progress.safe

    @property
    def saved(self) -> Epoch:
        """The newest committed boundary up to which this rank has taken all snapshots that were due.

        The other ranks have taken their snapshots up to this boundary too, unless they are waiting for a free slot.
        """
        newest = self.boundary - 1 if self._snapshots.are_pending else self.boundary
        return min(self._progress.committed, newest)

    # ---- from one generation to the next ----

    def interrupted(self) -> None:
        """Leave the current generation: its epoch was aborted, and its messages are ignored from here on."""
        if self.phase is not RankPhase.LEFT:
            self.phase = RankPhase.AWAY

    def adopt(self, decision: Decision, history: History, held: Iterable[SnapshotId]) -> do.RankActions:
        """Enter the generation that `decision` starts.

        Parameters
        ----------
        history
            The boundary from which each generation resumed. Generations later than `decision` are ignored.
        held
            The complete snapshots on this host.
        """
        self.boundary = decision.boundary
        self.phase = RankPhase.RESTORING
        history = {generation: at for generation, at in history.items() if generation <= decision.generation}
        self._snapshots = OwnSnapshots(decision, self._rank, self._host, held, history)
        self._tasks = self._snapshots.tasks
        if not self._keeps_backups:
            self._snapshots.give_up_backups()

        # If ranks of the previous generation ran past the epoch in which a task called `shutdown`, this generation
        # repeats the epochs up to that point. The decision then fixes where the job ends and with which status.
        repeat = decision.repeat
        self._fixed_status = NO_END if repeat is None else repeat.status
        self._epochs = self._job_epochs if repeat is None or repeat.status == NO_END else repeat.until
        strides = Strides.of_generation(decision.lookahead, self._grid, decision.boundary, repeat, self._epochs)
        ran_out = self.decision is not None and self.ran_out
        plan = self._first_plan._replace(choices=self.plan.choices)
        self._progress = CommitProgress(decision, self._rank, self._snapshots, self._epochs, plan, strides)
        self._progress.ran_out |= ran_out

        self.decision, self.generation = decision, decision.generation
        self._tree = self._progress.tree
        self._callbacks, self._agreement = CommitCallbacks(), ReplicaAgreement(decision, self._rank)
        self._refusals = Refusals()
        self._asked = NO_END
        self._contributed = True  # there is no finished epoch to report yet
        self._finishing = False

        restore = self._snapshots.restore
        if isinstance(restore, do.AwaitNewerDecision):
            return (restore,)

        # A rank that was declared dead may be alive but cut off from etcd. It would wait forever for a decision, so it
        # is notified over MPI. `Purge` frees the snapshots of abandoned histories, because the new generation needs
        # their slots.
        fenced = replication.to_fence(decision, self._rank, self.contacts)
        self.contacts = layout_contacts(decision, self._rank)
        return (*(do.Send(rank, do.Topic.FENCED) for rank in fenced), do.Purge(history), restore)

    def restored(
        self, committed_called: Mapping[TaskId, Epoch], replicated: Collection[ReplicatedId] = (), slots: int = SLOTS
    ) -> do.RankActions:
        """Continue after `Restore`.

        Parameters
        ----------
        committed_called
            For each task, the first epoch for which ``committed`` has not been called, according to the task's restored
            snapshot.
        replicated
            The replicated objects that the tasks of this rank use.
        slots
            The number of snapshot slots per task in this generation, or `ON_DISK`. See `SnapshotPlan`.
        """
        assert self.decision is not None
        if slots == ON_DISK:
            self._snapshots = on_disk.SnapshotsOnDisk(self.decision, self._rank, self._host)
            self._progress.go_on_disk(self._snapshots)
        else:
            self._snapshots.slots = slots
            self._progress.plan = self._progress.plan._replace(slots=slots)
        for task in self._tasks:
            self._callbacks.restored(
                task, committed_called.get(task, self.decision.committed_called), self._progress.safe
            )
        self._agreement = ReplicaAgreement(self.decision, self._rank, replicated)
        self.contacts |= group_contacts(self.decision, self._rank, replicated)
        actions = self._agreement.announce() + self._replicate(self._snapshots.restored())

        # A task that was rebuilt has no snapshot of this boundary yet. In that case, `snapshot_taken` sends the
        # watermarks later.
        if not self._snapshots.are_pending:
            self._send_watermarks(actions)
        return self._advance(actions)

    # ---- from one epoch to the next ----

    def finished(
        self,
        idle: int,
        asked: int,
        balance: int = 0,
        vote: int = Vote.LATER,
        reached: Epoch | None = None,
        needs_lockstep: bool = False,
    ) -> do.RankActions:
        """Continue after `RunEpoch`.

        Parameters
        ----------
        asked
            The highest exit status with which a task of this rank has asked to end the job, or `NO_END` if no task has
            asked.
        reached
            The boundary at which the tasks stopped, if they stopped before the end of the stride.
        idle, balance, vote, needs_lockstep
            See `Contribution`.
        """
        # This rank ran ahead, and the previous stride has turned out to be the job's last. No task ran in the current
        # stride, so there is nothing to report.
        if self._progress.end_boundary >= 0:
            return self._advance([]) if self.phase is RankPhase.RUNNING else NOTHING

        start = self.boundary
        self.boundary = self.strides.after(start) if reached is None else reached
        if self._fixed_status != NO_END:
            asked = self._fixed_status if self.boundary == self._epochs else NO_END
        self._asked, self._contributed = asked, False
        self._report = Contribution(
            epoch=start,
            idle=idle,
            last=asked != NO_END,
            status=max(asked, 0),
            balance=balance,
            vote=vote,
            length=self.boundary - start,
            needs_lockstep=needs_lockstep,
        )
        self._snapshots.reached(self.boundary, self._progress.plan)
        return self._advance([])

    def digested(self, digests: Mapping[ReplicatedId, Mapping[str, int]]) -> do.RankActions:
        """Continue after `DigestReplicas`."""
        return self._advance(self._agreement.report(self.boundary, digests))

    def snapshot_taken(self) -> do.RankActions:
        """Continue after `TakeSnapshot`."""
        actions = self._replicate(self._snapshots.taken())

        # Usually the contribution is sent after the snapshot and carries the new watermarks. If the contribution has
        # already been sent, the watermarks need a message of their own.
        if self._contributed:
            self._send_watermarks(actions)
        return self._advance(actions)

    def written(self, *, is_complete: bool) -> do.RankActions:
        """Continue after `WriteCheckpoint`. Only the root knows whether the checkpoint is complete."""
        self._snapshots.taken()
        actions: list[do.RankAction] = []
        if self._tree.is_root:
            is_safe = on_disk.is_safe(is_complete=is_complete, is_last=self.boundary == self._progress.end_boundary)
            self._on_written(self._rank, do.DiskOutcome(self.boundary, is_safe).encode(), actions)
        return self._advance(actions)

    def _advance(self, actions: list[do.RankAction]) -> do.RankActions:
        """Append to `actions` what comes next between two epochs, as far as it is possible now, and set the phase."""
        snapshots, progress = self._snapshots, self._progress

        # A snapshot that is due is taken before the contribution is sent, so that the commit of this epoch can already
        # make the snapshot safe. But a rank without a free slot contributes first, because that very commit may be
        # needed to free a slot.
        can_save = snapshots.can_begin and not self._agreement.awaited(self.boundary)
        if not can_save and not self._contributed:
            self._contribute(actions)
            can_save = snapshots.can_begin  # at the root, the contribution may commit the epoch and free a slot
        if self._awaits_agreement(actions):
            return tuple(actions)

        # A rank without tasks does not stop in the middle of a stride, so its boundary may be past the end of the job.
        if progress.end_boundary >= 0 and self.boundary > progress.end_boundary:
            self.boundary = progress.end_boundary

        runs_ahead = self._asked == NO_END and progress.strides.runs_ahead(self.boundary)
        awaits_commit = progress.committed < self.boundary and not runs_ahead
        if can_save:
            actions.append(self._take_snapshot())
            self.phase = RankPhase.SAVING
        elif awaits_commit or snapshots.are_pending or progress.awaits_late:
            self.phase = RankPhase.WAITING

            # Do not call `committed` while a snapshot of this boundary may still be taken: one is pending, or this
            # rank's vote allows a late one. If the callback called `shutdown`, the snapshot would record the callback
            # as done but not its request to end the job, and a restore would lose the request.
            if not (snapshots.are_pending or (awaits_commit and self._report.vote <= Vote.OVERDUE)):
                actions += self._callbacks.due(progress.final)
        elif self.boundary == progress.end_boundary:
            self.phase = RankPhase.ENDING
            self._end_epochs(actions)
        else:
            self.phase = RankPhase.RUNNING
            actions += self._callbacks.due(progress.final)
            actions.append(do.RunEpoch(self.boundary))
        return tuple(actions)

    def _awaits_agreement(self, actions: list[do.RankAction]) -> bool:
        """Return True if a snapshot that is due must wait until the replicas of a replicated object agree.

        Start the comparison if the epoch is committed and this rank has not reported its digests yet.
        """
        if not self._snapshots.are_pending or not (objects := self._agreement.awaited(self.boundary)):
            return False
        if self._agreement.reported == self.boundary or self._progress.committed < self.boundary:
            self.phase = RankPhase.WAITING
        else:
            self.phase = RankPhase.SAVING
            actions.append(do.DigestReplicas(tuple(objects)))
        return True

    def _take_snapshot(self) -> do.TakeSnapshot | do.WriteCheckpoint:
        progress = self._progress
        if progress.plan.slots == ON_DISK:
            status = on_disk.recorded_status(progress.exit_status, ran_out=progress.ran_out)
            return do.WriteCheckpoint(
                self.boundary, self._tasks, tuple(map(self._callbacks.next_of, self._tasks)), status
            )

        # If a task has asked to end the job, the snapshot records that request. Otherwise the job would run on after a
        # restore from this boundary, because the task would not ask again.
        exit_status = progress.exit_status if self.boundary == progress.end_boundary else self._asked
        snapshots = self._snapshots.begin(self.generation, exit_status)
        committed_called = tuple(self._callbacks.next_of(snapshot.task) for snapshot in snapshots)
        return do.TakeSnapshot(self.boundary, snapshots, committed_called)

    def _watermarks(self) -> Watermarks:
        # The watermarks of the job are minima over all ranks, and a rank without tasks must not hold them back.
        if not self._tasks:
            return Watermarks(UNBOUNDED, UNBOUNDED)
        return Watermarks(self._snapshots.safe, self._callbacks.lowest)

    def _contribute(self, actions: list[do.RankAction]) -> None:
        self._contributed = True
        safe, called = self._watermarks()
        self._progress.contribute(self._report._replace(safe=safe, committed_called=called), actions)

    def _send_watermarks(self, actions: list[do.RankAction]) -> None:
        self._progress.send_watermarks(self._watermarks, actions)

    # ---- the end ----
    #
    # The job ends in three passes through the commit tree. OVER goes down and is recorded on every host, OVER_ACK comes
    # back up, and only then does the root conclude and send LEAVE. To the other ranks, a rank that has left looks dead.
    # If a rank could leave earlier, they might start to recover a finished job. With the three passes, every host
    # already knows the exit status, and reacts to a tombstone by writing that status to etcd
    # (`taskgraph.core.protocol.failover.answers_with_status`).

    def _end_epochs(self, actions: list[do.RankAction]) -> None:
        """Call the remaining ``committed`` and ``exit`` methods once the last boundary is safe, and report progress."""
        progress = self._progress
        actions += self._callbacks.due(progress.final)

        # `exit` may write results, so it has to wait until no failure can undo the last epoch. A recovery can still
        # happen after `exit`, so `_exited` is kept across generations to prevent a second call.
        if progress.final >= progress.end_boundary and not self._finishing:
            self._finishing = True
            tasks = tuple(task for task in self._tasks if task not in self._exited)
            if tasks:
                actions.append(do.CallExit(tasks))
                return
            self._callbacks.exited(self._tasks, progress.end_boundary)
        self._send_watermarks(actions)
        if progress.is_over and self._tree.is_root:
            self._end_job(actions)

    def exited(self) -> do.RankActions:
        """Continue after `CallExit`. ``exit`` is not called again in this process."""
        self._exited.update(self._tasks)
        self._callbacks.exited(self._tasks, self._progress.end_boundary)
        return self._continue([])

    def _end_job(self, actions: list[do.RankAction]) -> None:
        """Record on the host that the job is over, then inform the children."""
        self.phase = RankPhase.OVER
        status = self._progress.exit_status
        actions.append(do.MarkOver(status))
        self._tree.down(do.Topic.OVER, bytes([status]), actions)
        self._acknowledge_end(actions)

    def _acknowledge_end(self, actions: list[do.RankAction]) -> None:
        if not self._tree.all_acknowledged:
            return
        if self._tree.is_root:
            actions.append(do.Conclude(self._progress.exit_status))
        else:
            self._tree.up(do.Topic.OVER_ACK, b"", actions)

    def concluded(self) -> do.RankActions:
        """Continue after `Conclude`: leave the job."""
        return self.ended(Ending(status=self._progress.exit_status))

    def ended(self, ending: Ending, *, everywhere: bool = True) -> do.RankActions:
        """Leave because the job has ended.

        Parameters
        ----------
        everywhere
            True: the whole job has ended. The neighbors in the commit tree are informed, because they may be unable to
            reach etcd.
            False: only this rank gives up, because it cannot reach etcd. The ranks that can reach etcd may have begun a
            new generation without this rank.
        """
        self.phase = RankPhase.LEFT
        actions: list[do.RankAction] = []
        if everywhere and self.generation >= 0:
            self._tree.around(do.Topic.LEAVE, ending.encode(), actions)
        return (*actions, do.Leave(ending))

    # ---- messages ----

    def receive(self, source: Rank, topic: do.Topic, data: bytes) -> do.RankActions:
        """Handle a control message. It belongs to this rank's generation, unless its topic is in `messages.ALWAYS`."""
        if self.phase is RankPhase.LEFT:
            return NOTHING

        # The job has continued without this rank. The rank must not send LEAVE to its neighbors, since the job has not
        # ended.
        if topic is do.Topic.FENCED:
            self.phase = RankPhase.LEFT
            return (do.Leave(Ending(status=1)),)
        if topic is do.Topic.LEAVE:
            return self.ended(Ending.decode(data))
        if self.phase is RankPhase.AWAY:
            return NOTHING
        actions: list[do.RankAction] = []
        if topic in _HANDLERS:
            _HANDLERS[topic](self, source, data, actions)
        else:
            actions += self._agreement.receive(topic, data)
        return self._continue(actions)

    def _continue(self, actions: list[do.RankAction]) -> do.RankActions:
        """Append the actions that an event has made possible, if this rank was waiting for an event."""
        if self.phase is RankPhase.WAITING:
            return self._advance(actions)
        if self.phase is RankPhase.ENDING:
            self._end_epochs(actions)
        return tuple(actions)

    def _on_contribution(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        if not self._progress.contributed(source, Contribution.decode(data), self._watermarks, actions):
            self._send_watermarks(actions)

    def _on_commit(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        self._progress.decided(Commit.decode(data), actions)

    def _on_watermarks_up(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        self._tree.update_child(source, Watermarks.decode(data))
        self._send_watermarks(actions)

    def _on_watermarks_down(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        self._progress.reached(Watermarks.decode(data), actions)

    def _on_written(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        assert isinstance(self._snapshots, on_disk.SnapshotsOnDisk)
        boundary, is_safe = do.DiskOutcome.decode(data)
        self._tree.down(do.Topic.WRITTEN, data, actions)
        self._snapshots.settle(boundary, is_safe=is_safe)
        if is_safe:
            self._progress.advance(boundary, self._progress.committed_called, actions)

    def _on_ack(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        for copy in do.Copy.decode_all(data):
            self._acked(source, *copy)
        self._send_watermarks(actions)

    def _acked(self, backup: Rank, task: TaskId, boundary: Epoch) -> None:
        assert self.decision is not None
        self._snapshots.acked(task, self.decision.host_of[backup], boundary)

    def _on_no_backups(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        if self._keeps_backups:
            self._keeps_backups = False
            self._snapshots.give_up_backups()
            actions += [do.Send(rank, do.Topic.NO_BACKUPS) for rank in self._tree.place.neighbors if rank != source]
            self._send_watermarks(actions)

    def _on_want_full_copy(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        # If the snapshot has been freed in the meantime, a later boundary is safe and the backup no longer needs the
        # copy.
        snapshot = self._snapshots.find(*do.Copy.decode(data))
        if snapshot is not None:
            actions.append(do.Replicate(source, snapshot, None, self._progress.commit_point))

    def _on_over(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        self._end_job(actions)

    def _on_over_ack(self, source: Rank, data: bytes, actions: list[do.RankAction]) -> None:
        self._tree.acknowledged(source)
        self._acknowledge_end(actions)

    # ---- copies of snapshots ----

    def copy_arrived(
        self,
        source: Rank,
        snapshot: SnapshotId,
        base: SnapshotId | None,
        commit_point: CommitPoint,
        held: Collection[SnapshotId],
    ) -> do.RankActions:
        """Handle a copy of a snapshot that a primary has sent to this backup.

        Parameters
        ----------
        base
            The copy contains only the changes since this snapshot. None: the copy is a full snapshot.
        commit_point
            The newest commit that the primary had received. This rank applies that commit first, which may free a slot
            for the copy.
        held
            The complete snapshots of the same task on this host. Their `exit_status` is ignored.
        """
        if self.phase in (RankPhase.AWAY, RankPhase.LEFT):
            return NOTHING
        actions = self._apply_commit_point(commit_point)
        actions.append(arrived(source, snapshot, base, held))
        return self._continue(actions)

    def copy_announced(self, commit_point: CommitPoint) -> do.RankActions:
        """Apply the commit that a primary sends ahead of a large copy, so that a slot is free when the copy arrives."""
        if self.phase in (RankPhase.AWAY, RankPhase.LEFT):
            return NOTHING
        return self._continue(self._apply_commit_point(commit_point))

    def _apply_commit_point(self, commit_point: CommitPoint) -> list[do.RankAction]:
        """Apply a commit that came with a snapshot copy, unless this rank already knows as much."""
        actions: list[do.RankAction] = []

        # The copy comes straight from the primary and may overtake the commit, which travels down the tree. Without
        # that commit, this host might still hold the old snapshot whose slot the copy needs.
        if commit_point.safe > self._progress.safe or not self._progress.acted:
            self._progress.advance(commit_point.safe, commit_point.committed_called, actions)
        return actions

    def stored(self, source: Rank, snapshot: SnapshotId) -> do.RankActions:
        """Continue after `Store`: acknowledge the copy. Only now may it count toward a safe boundary."""
        return (do.Send(source, do.Topic.ACK, do.Copy(snapshot.task, snapshot.boundary).encode()),)

    def refused(self, source: Rank, snapshot: SnapshotId, why: str) -> do.RankActions:
        """Continue after a failed `Store`: ask the primary for a full copy of the snapshot.

        Raises ProtocolFault if the same copy has been refused too often (`Refusals`).
        """
        task, boundary = snapshot[:2]
        what = f"the copy of snapshot {boundary} of task {task} from rank {source} was refused because {why}"
        self._refusals.forget_below(self.safe)
        self._refusals.count(boundary, task, what)
        return (do.Send(source, do.Topic.WANT_FULL_COPY, do.Copy(task, boundary).encode()),)

    def _replicate(self, sendings: Iterable[Sending]) -> list[do.RankAction]:
        commit_point = self._progress.commit_point
        return [do.Replicate(to, snapshot, base, commit_point) for to, snapshot, base in sendings]


_HANDLERS = {
    do.Topic.CONTRIBUTION: Member._on_contribution,
    do.Topic.COMMIT: Member._on_commit,
    do.Topic.WATERMARKS_UP: Member._on_watermarks_up,
    do.Topic.WATERMARKS_DOWN: Member._on_watermarks_down,
    do.Topic.WRITTEN: Member._on_written,
    do.Topic.ACK: Member._on_ack,
    do.Topic.NO_BACKUPS: Member._on_no_backups,
    do.Topic.WANT_FULL_COPY: Member._on_want_full_copy,
    do.Topic.OVER: Member._on_over,
    do.Topic.OVER_ACK: Member._on_over_ack,
}
