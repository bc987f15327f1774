"""Keep ordinary epochs cheap: the fast path of a rank's state machine (`taskgraph.core.protocol.member`).

`FastMember` is the state machine that real jobs use. In nearly all epochs, every rank finishes, no task asks to end the
job, and each snapshot becomes safe in time. The state of such epochs fits into a few numbers, which compiled code
maintains (`CommitState`). On any other event, those numbers are copied back into `Member` (which *catches up*), and
`Member` handles the event.

Invariant: the fast path returns exactly the actions that `Member` would return. The protocol rules therefore need to be
checked only for `Member`, and ``tests/native/test_fast_member.py`` compares the two classes on random events.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Protocol

from taskgraph.core.protocol import messages as do
from taskgraph.core.protocol import replication
from taskgraph.core.protocol.commit import Contribution, Watermarks
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.ending import Ending
from taskgraph.core.protocol.history import History
from taskgraph.core.protocol.inventory import NO_END, CommitPoint, SnapshotId
from taskgraph.core.protocol.member import NOTHING, Member, RankPhase
from taskgraph.core.protocol.replication import arrived
from taskgraph.core.protocol.snapshot_plan import SnapshotPlan, Vote
from taskgraph.core.protocol.strides import may_finish
from taskgraph.ids import Epoch, Host, Rank, TaskId

_NOTED, _UP, _DOWN = range(3)
"""The codes that `CommitState` returns for an event.

`_NOTED`: there is nothing to send. `_UP`: send a contribution to the parent. `_DOWN`: the epoch is committed, so send
the commit to the children. Any other number means that `Member` has to handle the event.
"""


class CommitState(Protocol):
    """The interface of the compiled state of the fast path (`taskgraph._native.commits.fast_commit`)."""

    @property
    def committed(self) -> Epoch:
        """The boundary below which all epochs are committed."""

    @property
    def safe(self) -> Epoch:
        """The newest safe boundary that this rank has received."""

    @property
    def called(self) -> Epoch:
        """The boundary up to which this rank has called ``committed``. With a lookahead, `safe` may be higher."""

    @property
    def called_then(self) -> Epoch:
        """The value that `called` had when this rank finished its most recent stride."""

    @property
    def reached(self) -> Epoch:
        """The newest boundary that this rank has reached."""

    @property
    def begun(self) -> Epoch:
        """The boundary at which the newest stride of this rank began."""

    @property
    def committed_called(self) -> Epoch:
        """The boundary up to which all ranks have called ``committed``, as last received from the root."""

    @property
    def has_finished(self) -> bool:
        """Whether this rank has finished the epoch and waits for its commit."""

    @property
    def idle(self) -> int:
        """See `Contribution`, for the last epoch that this rank finished."""

    @property
    def balance(self) -> int:
        """See `Contribution`, for the last epoch that this rank finished."""

    @property
    def vote(self) -> int:
        """See `Contribution`, for the last epoch that this rank finished."""

    @property
    def chosen(self) -> tuple[Epoch, ...]:
        """The recent boundaries that commits have chosen for a snapshot. See `SnapshotPlan`."""

    @property
    def choices(self) -> int:
        """How many boundaries have been chosen for a snapshot since the fast path began."""

    @property
    def saves_next(self) -> bool:
        """Whether a snapshot is due at the end of the current epoch."""

    @property
    def message(self) -> bytes:
        """The encoded contribution or commit to send, after an event has returned `_UP` or `_DOWN`."""

    @property
    def reported_watermarks(self) -> tuple[Epoch, Epoch]:
        """The subtree's watermarks (safe, committed_called) that this rank last sent to its parent."""

    @property
    def contributions(self) -> Mapping[Rank, tuple[int, int, Epoch, Epoch, int]]:
        """The contributions of children to the current epoch: (idle, balance, safe, committed_called, vote) by rank."""

    @property
    def child_watermarks(self) -> Mapping[Rank, tuple[Epoch, Epoch]]:
        """The newest watermarks of each child: by rank, (safe, committed_called)."""

    @property
    def is_behind(self) -> bool:
        """Whether a backup has not acknowledged the newest snapshot yet."""

    @property
    def acked(self) -> Sequence[tuple[TaskId, Rank, Epoch, Epoch]]:
        """The newest boundary that each backup has acknowledged, for each task.

        Each entry has the task, the rank of the backup, the boundary that was acknowledged when this rank finished its
        epoch, and the boundary that is acknowledged now.
        """

    def stop(self) -> None:
        """Leave all further events to `Member`."""

    def finished(self, idle: int, balance: int, vote: int) -> int:
        """Handle the end of the epoch on this rank. Its snapshot, if one is due, is complete."""

    def received(self, source: Rank, topic: int, data: bytes) -> int:
        """Handle a control message."""


class MakeCommitState(Protocol):
    """A factory of `CommitState`. `taskgraph._native.commits.fast_commit.FastCommit` explains the parameters."""

    def __call__(
        self,
        parent: Rank | None,
        children: tuple[Rank, ...],
        has_tasks: bool,
        epochs: int | None,
        every: int | None,
        slots: int,
        committed: Epoch,
        safe: Epoch,
        committed_called: Epoch,
        saved: Epoch,
        backups: tuple[tuple[TaskId, Rank, Epoch], ...],
        chosen: tuple[Epoch, ...],
        strides: tuple[int, int, Epoch, Epoch],
        called: Epoch,
    ) -> CommitState:
        """Return the state of a rank that is in the stride which begins at `committed`."""


class FastMember(Member):
    """A `Member` with a fast path for epochs in which nothing unusual happens.

    Parameters
    ----------
    rank, host, epochs, every, checkpoint_every
        See `Member`.
    fast_commit
        The factory that creates the state of the fast path.

    Attributes
    ----------
    fast_commit
        The state of the fast path, or None while `Member` handles all events.
    """

    def __init__(
        self,
        rank: Rank,
        host: Host,
        *,
        epochs: int | None,
        every: int | None,
        fast_commit: MakeCommitState,
        checkpoint_every: int | None = None,
    ) -> None:
        super().__init__(rank, host, epochs=epochs, every=every, checkpoint_every=checkpoint_every)
        self._make_fast_commit = fast_commit
        self.fast_commit: CommitState | None = None
        self._sends_copies = False
        self._choices = 0
        """The value of `SnapshotPlan.choices` when the fast path began."""

    @property
    def plan(self) -> SnapshotPlan:
        """The plan of which boundaries get a snapshot. Any thread may read it."""
        # Read `fast_commit` only once, because the main thread may set it to None while another thread is here.
        fast, plan = self.fast_commit, super().plan
        if fast is None or plan.every:
            return plan
        return SnapshotPlan(None, fast.chosen, self._choices + fast.choices, plan.slots)

    @property
    def saves_next(self) -> bool:
        """Whether a snapshot is due at the end of the running stride."""
        return super().saves_next if self.fast_commit is None else self.fast_commit.saves_next

    @property
    def committed(self) -> Epoch:
        """The boundary up to which this rank knows all epochs to be committed."""
        return super().committed if self.fast_commit is None else self.fast_commit.committed

    @property
    def may_finish(self) -> bool:
        """Whether `finished` may be called for the running stride."""
        fast = self.fast_commit
        return super().may_finish if fast is None else may_finish(fast.begun, fast.committed)

    @property
    def safe(self) -> Epoch:
        """The newest boundary that this rank knows to be safe."""
        return super().safe if self.fast_commit is None else self.fast_commit.safe

    @property
    def saved(self) -> Epoch:
        """The newest committed boundary up to which this rank has taken all snapshots that were due."""
        return super().saved if self.fast_commit is None else self.fast_commit.committed

    @property
    def is_behind(self) -> bool:
        """Whether a backup has not acknowledged the newest snapshot yet."""
        return super().is_behind if self.fast_commit is None else self.fast_commit.is_behind

    # ---- events ----

    def interrupted(self) -> None:
        """Leave the generation."""
        self._stop_fast_path()
        super().interrupted()

    def adopt(self, decision: Decision, history: History, held: Iterable[SnapshotId]) -> do.RankActions:
        """Enter a generation."""
        self._stop_fast_path()
        return super().adopt(decision, history, held)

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

        On the fast path, the actions that follow a snapshot are returned in the same tuple as `TakeSnapshot`, so
        `snapshot_taken` has nothing to add.
        """
        fast = self.fast_commit
        compares = self._agreement and self.saves_next
        if fast is not None and (asked != NO_END or reached is not None or needs_lockstep or compares):
            self._catch_up(fast)
            fast = None
        if fast is None:
            return super().finished(idle, asked, balance, vote, reached, needs_lockstep)

        # Read these values before the fast path handles the event. At the root, the event may commit the epoch at once
        # and change them, but `Member` would have taken and sent the snapshot before that commit.
        boundary, called, commit_point = self.strides.after(fast.committed), fast.called, self._commit_point(fast)
        actions = self._run_fast(fast, partial(fast.finished, idle, balance, vote))
        if actions is None:
            return super().finished(idle, asked, balance, vote)

        due = replication.due(boundary, self.plan, self._tasks)
        if not due:
            return actions
        snapshots = tuple([SnapshotId(task, boundary, self.generation) for task in due])
        take = do.TakeSnapshot(boundary, snapshots, (called,) * len(due))
        return (take, *self._copies(boundary, commit_point), *actions)

    def snapshot_taken(self) -> do.RankActions:
        """Continue after `TakeSnapshot`."""
        return super().snapshot_taken() if self.fast_commit is None else NOTHING

    def receive(self, source: Rank, topic: do.Topic, data: bytes) -> do.RankActions:
        """Handle a control message. It belongs to this rank's generation, unless its topic is in `messages.ALWAYS`."""
        fast = self.fast_commit
        if fast is not None:
            actions = self._run_fast(fast, partial(fast.received, source, topic, data))
            if actions is not None:
                return actions
        actions = super().receive(source, topic, data)
        if self.fast_commit is None and self.phase is RankPhase.RUNNING and self.strides.runs_ahead(self.boundary):
            self._try_fast_path()  # a rank that runs ahead receives commits mid-stride, not in `_advance`
        return actions

    def copy_arrived(
        self,
        source: Rank,
        snapshot: SnapshotId,
        base: SnapshotId | None,
        commit_point: CommitPoint,
        held: Collection[SnapshotId],
    ) -> do.RankActions:
        """Handle a copy of a snapshot that a primary has sent to this backup."""
        if self.takes_at_once(commit_point):
            return (arrived(source, snapshot, base, held),)
        if self.fast_commit is not None:
            self._catch_up(self.fast_commit)
        return super().copy_arrived(source, snapshot, base, commit_point, held)

    def copy_announced(self, commit_point: CommitPoint) -> do.RankActions:
        """Apply the commit that a primary sends ahead of a large copy."""
        if self.takes_at_once(commit_point):
            return NOTHING
        if self.fast_commit is not None:
            self._catch_up(self.fast_commit)
        return super().copy_announced(commit_point)

    def takes_at_once(self, commit_point: CommitPoint) -> bool:
        """Return True if a copy can be stored without leaving the fast path: its `commit_point` brings nothing new."""
        return self.fast_commit is not None and commit_point.safe <= self.fast_commit.safe

    def copies(self, boundary: Epoch) -> do.RankActions:
        """Return the actions that send the snapshots of `boundary` to the backups, after compiled code took them."""
        return () if self.fast_commit is None else self._copies(boundary, self._commit_point(self.fast_commit))

    def ended(self, ending: Ending, *, everywhere: bool = True) -> do.RankActions:
        """Leave because the job has ended."""
        self._stop_fast_path()
        return super().ended(ending, everywhere=everywhere)

    # ---- actions of the fast path ----

    def _run_fast(self, fast: CommitState, event: Callable[[], int]) -> do.RankActions | None:
        """Run `event` on the fast path, and return the resulting actions.

        If the fast path cannot handle the event, bring `Member` up to date and return None.
        """
        place, called, begun = self._tree.place, fast.called, fast.begun
        step = event()
        actions: list[do.RankAction] = []
        if step == _UP:
            assert place.parent is not None
            actions.append(do.Send(place.parent, do.Topic.CONTRIBUTION, fast.message))
        elif step == _DOWN:
            actions += [do.Send(child, do.Topic.COMMIT, fast.message) for child in place.children]
            actions.append(do.RecordCommit(self._commit_point(fast)))
        elif step != _NOTED:
            self._catch_up(fast)
            return None
        if fast.called > called:
            actions += [do.CallCommitted(task, called, fast.called) for task in self._tasks]
        if fast.begun > begun:
            actions.append(do.RunEpoch(fast.begun))
        self.boundary = fast.reached
        self.phase = RankPhase.RUNNING if fast.begun == fast.reached else RankPhase.WAITING
        return tuple(actions)

    def _commit_point(self, fast: CommitState) -> CommitPoint:
        return CommitPoint(self.generation, fast.safe, min(fast.committed_called, fast.safe))

    def _copies(self, boundary: Epoch, commit_point: CommitPoint) -> do.RankActions:
        if not self._sends_copies:
            return ()
        sendings = self._snapshots.copies_of(boundary, self.generation, self.plan)
        return tuple([do.Replicate(to, snapshot, base, commit_point) for to, snapshot, base in sendings])

    # ---- on and off the fast path ----

    def _advance(self, actions: list[do.RankAction]) -> do.RankActions:
        advanced = super()._advance(actions)
        if self.phase is RankPhase.RUNNING:
            self._try_fast_path()
        return advanced

    def _try_fast_path(self) -> None:
        """Switch to the fast path, unless the running stride is the last or earlier strides have unfinished work."""
        place, progress = self._tree.place, self._progress

        # `CommitState` keeps a single number where `Member` keeps one per task, child or snapshot. The fast path can
        # therefore take over only when those separate numbers agree.
        if progress.committed != self.boundary or self.strides.after(self.boundary) == self._epochs:
            return
        if not progress.is_settled or not self._snapshots.are_settled(progress.safe, progress.plan):
            return
        if (called := self._callbacks.level(progress.safe)) is None:
            return

        backups = self._snapshots.backups
        self._sends_copies, self._choices = bool(backups), progress.plan.choices
        self.fast_commit = self._make_fast_commit(
            parent=place.parent,
            children=place.children,
            has_tasks=bool(self._tasks),
            epochs=self._epochs,
            every=progress.plan.every,
            slots=progress.plan.slots,
            committed=self.boundary,
            safe=progress.safe,
            committed_called=progress.committed_called,
            saved=self._snapshots.saved if self._tasks else self.boundary,
            backups=backups,
            chosen=progress.plan.chosen,
            strides=self.strides,
            called=called,
        )

    def _catch_up(self, fast: CommitState) -> None:
        """Stop the fast path, and bring the state of `Member` up to date.

        The outcome of all completed commits is copied in one step. Then the events of the current epoch are replayed to
        `Member`, one by one. The resulting actions are dropped, because the fast path has already returned them.
        """
        self._stop_fast_path()
        self.boundary, self.phase = fast.committed, RankPhase.RUNNING
        if fast.committed > self._progress.committed:
            self._progress.catch_up(fast.committed, fast.safe, fast.committed_called)
            self._tree.catch_up(Watermarks(*fast.reported_watermarks), fast.child_watermarks)
            self._snapshots.catch_up(fast.committed, fast.safe, self.generation, self._progress.plan)
            self._callbacks.catch_up(fast.called_then if fast.has_finished else fast.called)

        # Acknowledgements are replayed in two parts: before `finished`, the ones that had arrived when this rank
        # finished its epoch, and after `finished`, the later ones. `Member` then computes its contribution from the
        # same watermarks as the fast path did.
        acked = fast.acked
        for task, backup, when_finished, _ in acked:
            self._acked(backup, task, when_finished)
        length = self.strides.after(fast.committed) - fast.committed
        for child, (idle, balance, safe, called, vote) in fast.contributions.items():
            contribution = Contribution(
                epoch=fast.committed,
                idle=idle,
                last=False,
                status=0,
                balance=balance,
                safe=safe,
                committed_called=called,
                vote=vote,
                length=length,
            )
            self._progress.contributed(child, contribution, self._watermarks, [])
        if fast.has_finished:
            super().finished(fast.idle, NO_END, fast.balance, fast.vote)
            if self.phase is RankPhase.SAVING:
                super().snapshot_taken()
            if len(fast.contributions) == len(self._tree.place.children):  # the fast path has sent a contribution
                self._tree.has_sent(Watermarks(*fast.reported_watermarks))
        for task, backup, _, now in acked:
            self._acked(backup, task, now)

    def _stop_fast_path(self) -> None:
        if self.fast_commit is not None:
            # The compiled committer has its own reference to this state, and may be waiting for a commit further up the
            # call stack. Dropping our reference would not stop it.
            self.fast_commit.stop()
            self._progress.plan = self.plan
        self.fast_commit = None
