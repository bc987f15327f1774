"""The hot loop of a rank: compose an epoch, compute it and commit it, for as long as nothing unusual happens.

An epoch may take as little as 10 us, so each call and attribute lookup here counts. That is also why this loop has a
class of its own: CPython reads attributes fastest from objects that have fewer than 30 of them.
https://github.com/python/cpython/blob/v3.11.7/Include/internal/pycore_dict.h#L128
"""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import ExitStack
from types import CodeType
from typing import NoReturn

from taskgraph import thresholds, trace
from taskgraph._native.channels.channel import EpochRunner
from taskgraph._native.commits.committer import LEFT, NOT_DONE
from taskgraph._native.commits.fast_commit import FastCommit
from taskgraph._native.tasks.bindings import first_changed
from taskgraph.core.definition import JobDefinition
from taskgraph.core.engine.worker.balancing import Balancing
from taskgraph.core.engine.worker.composing import Composing
from taskgraph.core.engine.worker.control import NAP_S, Control
from taskgraph.core.engine.worker.copying import Copying
from taskgraph.core.engine.worker.delays import Delays
from taskgraph.core.engine.worker.disk_snapshots import DiskSnapshots
from taskgraph.core.engine.worker.inbox import Inbox
from taskgraph.core.engine.worker.long_strides import LongStrides
from taskgraph.core.engine.worker.lookahead import Lookahead
from taskgraph.core.engine.worker.pacer import Pacer
from taskgraph.core.engine.worker.task_errors import TaskErrors
from taskgraph.core.protocol import messages as do
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.fast_member import FastMember
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.messages import RankActions
from taskgraph.core.protocol.snapshot_plan import Vote
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.record.activity import counts_as
from taskgraph.core.record.model import Activity
from taskgraph.core.replicas import Replicas
from taskgraph.core.snapshots.snapshot_interface import SnapshotStore
from taskgraph.core.system.transport import Transport
from taskgraph.errors import EpochAborted
from taskgraph.garbage import without_full_collections
from taskgraph.ids import Epoch, Rank

_NO_VOTE = int(Vote.LATER)
"""What a rank contributes if ``protect_every`` fixes the boundaries with a snapshot."""


class Epochs:
    """Runs the epochs of one rank.

    Attributes
    ----------
    composing, lookahead, long_strides, balancing
        The parts that have messages of their own, which the worker passes to them.
    """

    def __init__(
        self,
        definition: JobDefinition,
        rank: Rank,
        member: FastMember,
        replicas: Replicas,
        runner: EpochRunner,
        transport: Transport | None,
        control: Control,
        errors: TaskErrors,
        snapshots: SnapshotStore,
        copying: Copying,
        inbox: Inbox,
        delays: Delays | None,
        warn: Callable[[str, str], None],
    ) -> None:
        config = definition.config
        self._rank, self._member, self._replicas, self._runner = rank, member, replicas, runner
        self._transport, self._control, self._snapshots = transport, control, snapshots
        self._copying, self._inbox, self._delays = copying, inbox, delays
        self._committer = copying.committer
        self.lookahead = Lookahead(rank, member, replicas, runner, transport, control, errors.rollbacks)
        self._errors = errors
        self.long_strides = LongStrides(config, rank, transport, control, warn)
        self.composing = Composing(rank, member, replicas, runner, transport, delays, control)
        self.balancing = Balancing(config, rank, member, replicas, runner, transport, control, self._waited_s)
        self._pacer: Pacer | None = None
        self._vote: Callable[[Epoch], int] | None = None
        """Returns the vote after an epoch, given the boundary after the next. None: no vote is needed."""
        if config.snapshot_grid is None:
            unwritten = control.unwritten_checkpoint
            self._pacer = Pacer(config, member, replicas, copying.spent_s, control.wants_snapshot, unwritten, warn)
        self._saves_always = config.snapshot_grid == 1
        self._waiting_s = 0.0
        self._fast_commit: FastCommit | None = None
        self._seen_fast_commit: object = None
        """The state of the member's fast path when `_fast_commit` was chosen."""
        self._until_first_commit = ExitStack()

    def adopt(self, decision: Decision) -> None:
        """Enter a generation, before the tasks are restored."""
        self._decision = decision
        self._has_children = bool(tree_place(decision.live, self._rank).children)
        if self._has_children and self._rank != decision.live[0]:
            trace.took("commit tree with several levels")
        self._until_first_commit.close()
        if len(decision.layout.primaries_of(self._rank)) > thresholds.MANY_TASKS:
            trace.took("many tasks on a rank")
            self._until_first_commit.enter_context(without_full_collections())
        self.lookahead.adopt(decision)  # first, as it reads how far the runner got

        # Drop what belongs to the old generation, above all the routes of its channels: they may lead to dead ranks.
        self._runner.close()
        self._runner.caller = None
        if self._transport is not None:
            self._transport.adopt(decision.generation)
        self.composing.adopt(decision)
        self.long_strides.adopt(decision)
        self.balancing.adopt(decision)

    def restored(self, setup_s: float, disk: DiskSnapshots | None) -> None:
        """Begin with the tasks of the generation, which took so many seconds to build and restore."""
        if disk is not None:
            self._vote = lambda following: disk.vote(following - 1, is_wanted=self.balancing.wants_snapshot(following))
        elif self._pacer is not None:
            self._pacer.adopted()
            self._pacer.is_wanted = self._wants_snapshot if self.balancing.may_move else self._control.wants_snapshot
            self._vote = self._pacer.vote
        self.balancing.restored(setup_s)

    def interrupted(self) -> None:
        """Leave the generation, and reset the state of the epoch that was interrupted."""
        if self._transport is not None:
            self._transport.end_generation()
        self._inbox.is_computing = self._inbox.is_committing = False
        if self._committer is not None:
            self._committer.end()

    def close(self) -> None:
        """Let the garbage collector work as usual."""
        self._until_first_commit.close()

    def wait(self) -> None:
        """Wait for a message, when this rank has nothing else to do."""
        assert self._transport is not None  # a job of one rank never waits
        began = time.monotonic()
        self._transport.pump()
        self._waiting_s += time.monotonic() - began

    def _waited_s(self) -> float:
        """Return how long this rank has waited for commits."""
        return self._waiting_s + (0 if self._committer is None else self._committer.waiting_ns / 1e9)

    def _wants_snapshot(self, boundary: Epoch) -> bool:
        return self._control.wants_snapshot(boundary) or self.balancing.wants_snapshot(boundary)

    # ---- for the sampler, which passes the code of the main thread's innermost frame ----

    def waits_for_values(self, code: CodeType) -> bool:
        """Return True if an epoch is under way, but no processor runs."""
        steps = (step.__code__ for step in (Epochs.run, Epochs._run_stride, Epochs._compose, Epochs._check))
        return code in steps and self._inbox.is_computing and self._runner.running is None

    def activity(self, code: CodeType, *, was_held: bool) -> Activity | None:
        """Return what compiled code does between two epochs, or None if the main thread is elsewhere."""
        fast_commit = self._fast_commit
        if code is Epochs.run.__code__ and self._inbox.is_committing and fast_commit is not None:
            if was_held:
                return "computing"
            return "waiting" if fast_commit.has_finished else "saving"
        return "waiting" if code in (Epochs.wait.__code__, Epochs._wait_to_finish.__code__) else None

    # ---- the loop ----

    def run(self, action: do.RunEpoch) -> RankActions:
        """Run an epoch or a stride, and further ones as long as compiled code commits them.

        An epoch has five steps: compose, compute, check, snapshot and commit (docs/internals/architecture.md).

        Returns the actions that the member returns for the last one. Going through the member and the worker is
        slow next to a short epoch, so this loop stays with the committer until something unusual happens.
        """
        member, replicas, voter, vote = self._member, self._replicas, self._vote, _NO_VOTE
        epoch, reached, needs_lockstep = action.epoch, None, False
        fast_commit = self._fast_commit = self._begin_fast_path()
        if fast_commit is not None or epoch > self._decision.boundary:
            self._until_first_commit.close()
        has_callbacks = any(replica.overrides_committed for replica in replicas.primaries)
        called = -1 if fast_commit is None else fast_commit.called
        has_backups = self._transport is not None and member.has_backups
        has_lookahead = self._decision.lookahead > 0
        has_log_file = replicas.log.file is not None

        while True:
            if has_lookahead:
                idle, balance, boundary = self._run_stride(epoch)  # steps 1 to 3, several times
                strides = member.strides
                reached = None if boundary == strides.after(epoch) else boundary
                following = strides.after(boundary)
                needs_lockstep = bool(replicas.why_unprotected) and following < strides.stop
                if member.fast_commit is not self._seen_fast_commit:  # a commit within the stride has changed the path
                    fast_commit = self._fast_commit = self._begin_fast_path()
                    called = -1 if fast_commit is None else fast_commit.called
            else:
                if not self._control.begins(epoch, epoch):
                    self._wait_to_begin(epoch)
                idle = self._compose(epoch)  # step 1
                try:
                    self._runner.run()  # step 2, compute: run the processors, and wait for their values
                except Exception as error:
                    self._on_error(error)
                balance = self._check(epoch)  # step 3
                boundary, following = epoch + 1, epoch + 2

            if has_log_file and replicas.log.is_due():
                replicas.log.write()
            if has_backups and member.is_behind:
                self._receive_acknowledgements()

            # Step 4: vote on the next snapshot, and choose who takes this one, if it is due. The committer knows only
            # full strides, and writes only arrays (`SlotWriter`). Its snapshot would lack the pending calls of
            # `on_commit`, the values with a delay and the log. The member takes those, after this loop.
            if voter is not None:
                vote = voter(following)
            if fast_commit is None or self._committer is None or replicas.shutdowns.asked != NO_END or needs_lockstep:
                break
            has_more_than_arrays = replicas.has_calls or replicas.has_delays or has_log_file
            if reached is not None or (has_more_than_arrays and fast_commit.saves_next):
                self._committer.end()
                break

            # Step 5: the committer writes the snapshot and commits, in one call. Then the tasks hear what is safe.
            self._inbox.is_committing = True
            done = self._committer.commit(idle, balance, vote)
            self._inbox.is_committing = False
            if done == NOT_DONE:
                break
            if done == LEFT:
                return ()

            if (has_callbacks or replicas.has_calls) and (until := fast_commit.called) > called:
                for task in replicas.awaiting_commit():
                    replicas.committed(task, called, until, self._snapshots)
                    self._check_floor()  # user code may take long, and the generation may have ended meanwhile
                called = until
            epoch = boundary
        return member.finished(idle, replicas.shutdowns.asked, balance, vote, reached, needs_lockstep)

    def _run_stride(self, start: Epoch) -> tuple[int, int, Epoch]:
        """Run the epochs of a stride, and wait until it may be reported.

        Returns the bits of its idle epochs, its balance, and the boundary that the tasks have reached.
        """
        member, replicas, lookahead = self._member, self._replicas, self.lookahead
        assert self._transport is not None
        if not self._control.begins(start, member.committed):
            self._wait_to_begin(start)
        idle = balance = 0
        owes_commit, long_strides = self._has_children, self.long_strides
        long_strides.begin(start)
        for epoch in range(start, member.strides.after(start)):
            if lookahead.needs_each_epoch and not lookahead.before_epoch(epoch):
                break
            if self._compose(epoch):
                idle |= 1 << (epoch - start)
            try:
                self._runner.run()
            except Exception as error:
                self._on_error(error)
            balance += self._check(epoch)
            lookahead.reached = epoch + 1
            if lookahead.needs_each_epoch or replicas.shutdowns.asked != NO_END:
                lookahead.after_epoch()
            if time.monotonic() > long_strides.due:
                self._check_floor()  # a rank that has all its values never waits, and would not notice
                long_strides.took_long(epoch + 1)
            if owes_commit:
                owes_commit = self._pass_commit_on()
        if self._inbox.queue or not (member.may_finish and lookahead.may_finish):
            self._wait_to_finish()
        return idle, balance % 2**64, lookahead.reached

    def _compose(self, epoch: Epoch) -> bool:
        """Call `set_epoch` of each task. Return True if no task composed anything."""
        self._runner.begin(epoch)
        if trace.hook is not None:
            trace.hook("epoch", epoch)
        self._inbox.is_computing = True

        # From here on messages are handled on arrival, so the queued ones go first or they would be overtaken.
        if self._inbox.queue or self._copying.shared.waiting.copies:
            self._inbox.handle_all()

        if epoch >= self._replicas.next_audit:
            self._replicas.before_audit()
        return self.composing.compose(epoch)

    def _on_error(self, error: Exception) -> None:
        if not self._control.discards_epoch:
            self._errors.run_other_tasks(error)

    def _check(self, epoch: Epoch) -> int:
        """Make sure that a snapshot would hold the tasks' state. Return the balance of the epoch's `Contribution`."""
        if self._control.discards_epoch:
            self._wait_for_stop()
        replicas, balance = self._replicas, self._runner.balance
        if replicas.has_delays and self._delays is not None:
            balance = (balance + self._delays.finish(epoch)) % 2**64

        # After `self.x = self.x + 1`, the protected array is no longer the one that the task uses. This has to be
        # caught before the snapshot, which would save the stale one.
        if first_changed(replicas.bindings) >= 0:
            replicas.check_changed_tasks()
        if epoch >= replicas.next_audit:
            replicas.audit(epoch)
        if epoch >= self.balancing.due:
            self.balancing.after_epoch(epoch)

        # MPI may still be reading arrays that were put with `copy=False`, and the next epoch may write to them.
        if self._transport is not None:
            if trace.hook is not None:
                trace.hook("send.pending", None)
            self._transport.finish_sends()
        self._inbox.is_computing = False
        return balance

    def _begin_fast_path(self) -> FastCommit | None:
        """Let compiled code commit the next epochs. Return its commit state, or None if it cannot commit them."""
        fast_commit = self._seen_fast_commit = self._member.fast_commit
        if self._committer is None or not isinstance(fast_commit, FastCommit):
            return None
        writers = self._snapshots.writers(replica.id for replica in self._replicas.primaries)
        if writers is None and self._saves_always:
            return None
        copy = self._copying.send_copies if self._member.has_backups else None
        copy_writers = self._snapshots.copy_writers(replica.id for replica in self._replicas if replica.context is None)
        self._committer.begin(fast_commit, self._member.generation, writers, copy, copy_writers)
        return fast_commit

    def _check_floor(self) -> None:
        """Raise EpochAborted if the generation is over, like the worker does before each action."""
        if not self._snapshots.admits(self._member.generation):  # `protocol.messages.may_act`
            raise EpochAborted

    # ---- messages between epochs ----

    def _pass_commit_on(self) -> bool:
        """Handle the messages that have arrived. Return True if the previous stride is not committed yet.

        Messages are normally handled while a rank waits for values. A rank that never has to wait would hold up the
        commit for its whole subtree until the end of its own stride.
        """
        assert self._transport is not None
        self._inbox.is_computing = True
        while self._transport.poll():
            pass
        self._inbox.is_computing = False
        return not self._member.may_finish

    def _receive_acknowledgements(self) -> None:
        """Receive acknowledgements that arrived during the epoch, so that this rank's contribution includes them."""
        assert self._transport is not None
        self._inbox.is_computing = True
        self._transport.drain()
        self._inbox.is_computing = False

    @counts_as("waiting")
    def _wait_to_begin(self, epoch: Epoch) -> None:
        """Answer messages, as during an epoch, until the next epoch may begin."""
        assert self._transport is not None
        self._inbox.is_computing = True
        self._inbox.handle_all()
        while not self._control.begins(epoch, self._member.committed):
            if not self._transport.serve():
                time.sleep(NAP_S)
            self._inbox.handle_all()  # after a commit, copies may ask for their pieces
        self._inbox.is_computing = False

    @counts_as("waiting")
    def _wait_for_stop(self) -> NoReturn:
        """Answer messages until the job has saved its last snapshot and ends. This epoch is never committed."""

        def serve() -> bool:
            self._inbox.handle_all()
            return self._transport is not None and self._transport.serve()

        self._control.next_decision(self._member.generation, serve)
        raise EpochAborted

    def _wait_to_finish(self) -> None:
        """Answer messages, as during an epoch, until the previous stride is committed and any end is confirmed."""
        assert self._transport is not None
        self._inbox.is_computing = True
        self._inbox.handle_all()
        while not (self._member.may_finish and self.lookahead.may_finish):
            self._transport.pump()
            self._inbox.handle_all()  # after a commit, copies may ask for their pieces
        self._inbox.is_computing = False
