"""The loop of a rank's main thread: it executes the actions that `taskgraph.protocol.member` returns.

While an epoch runs, control messages are handled at once, inside the wait for values. At any other time they are
queued, so that nothing changes between two actions. Before each action the worker checks the floor of its host: if its
generation is over, it drops the remaining actions and waits for the next decision.

There is no receiving thread. The transport calls `Worker._on_control` and `Worker._on_copy` from inside its waits, so
these methods can run in the middle of an action that sends or waits. That is what the queue is for.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack
from types import FrameType
from typing import Any

from taskgraph import trace
from taskgraph._native.bindings import first_changed
from taskgraph._native.bundles import bundled, unbundled
from taskgraph._native.channel import EpochRunner
from taskgraph._native.committer import LEFT, NOT_DONE
from taskgraph._native.fast_commit import FastCommit
from taskgraph._native.graph_runner import GraphRunner
from taskgraph.engine.worker.balancing import Balancing
from taskgraph.engine.worker.collectives import Collectives
from taskgraph.engine.worker.composing import ChannelEnds, Composing
from taskgraph.engine.worker.control import NAP_S, Control
from taskgraph.engine.worker.delays import Delays
from taskgraph.engine.worker.job_warnings import JobWarnings
from taskgraph.engine.worker.lookahead import Lookahead
from taskgraph.engine.worker.pacer import Pacer
from taskgraph.engine.worker.rank_messenger import RankMessenger
from taskgraph.engine.worker.results import ResultExchange
from taskgraph.engine.worker.shared_copies import SharedCopies
from taskgraph.errors import EpochAborted
from taskgraph.garbage import without_full_collections
from taskgraph.ids import ChannelId, Epoch, Generation, Host, Rank, TaskId
from taskgraph.protocol import halting
from taskgraph.protocol import messages as do
from taskgraph.protocol.decision import Decision
from taskgraph.protocol.ending import Ending, JobEnded
from taskgraph.protocol.fast_member import FastMember
from taskgraph.protocol.history import History
from taskgraph.protocol.inventory import NO_END
from taskgraph.protocol.member import RankPhase
from taskgraph.protocol.messages import ALWAYS, Copy, Fate, RankActions, Topic, fate
from taskgraph.protocol.snapshot_plan import SnapshotPlan, Vote
from taskgraph.protocol.tree import tree_place
from taskgraph.record.activity import OTHERS, Doing, counts_as, marked_activity
from taskgraph.snapshots.copies import ArrivedCopy, are_pieces, decode_copy
from taskgraph.snapshots.replicas import JobDefinition, Replica, Replicas
from taskgraph.snapshots.snapshot_interface import SnapshotStore
from taskgraph.system.transport import Handlers, Transport
from taskgraph.tasks.codec import Codec

Connect = Callable[[EpochRunner, Codec, Handlers], Transport]
"""Opens the transport of this rank."""

_TOPICS = {int(topic): topic for topic in Topic}
"""Looked up for every message: calling the enumeration takes 0.4 us more."""

_MANY_TASKS = 256
"""With more tasks than this, full collections of garbage would delay the first commit of a generation."""

_NO_VOTE = int(Vote.LATER)
"""What a rank contributes if ``protect_every`` fixes the boundaries with a snapshot."""

_COMMITTING = (Topic.CONTRIBUTION, Topic.COMMIT, Topic.WATERMARKS_UP, Topic.WATERMARKS_DOWN)
_ENDING = (Topic.OVER, Topic.OVER_ACK, Topic.LEAVE)
_COMPOSING = frozenset(map(int, (Topic.BLOCKED, Topic.ASK, Topic.COMPOSED)))


class Left(Exception):
    """Raised inside the worker when the rank leaves the job."""

    def __init__(self, ending: Ending) -> None:
        super().__init__(ending)
        self._ending = ending

    def status(self) -> int:
        """Return the exit status of the job. Raises JobEnded if the job ended because of a failure."""
        if self._ending.message:
            raise JobEnded(self._ending)
        return self._ending.status


class Worker:
    """Runs the tasks of one rank.

    Parameters
    ----------
    decision
        The first decision.
    connect
        Opens the transport; None in a job of one rank.
    """

    def __init__(
        self,
        definition: JobDefinition,
        rank: Rank,
        host: Host,
        decision: Decision,
        connect: Connect | None,
        snapshots: SnapshotStore,
        control: Control,
    ) -> None:
        config = definition.config
        self._rank = rank
        self._control = control
        self._snapshots = snapshots
        self._decision = decision
        self._member = FastMember(
            rank,
            host,
            epochs=config.epochs,
            every=config.snapshot_grid,
            checkpoint_every=None if config.checkpoint_every == "auto" else config.checkpoint_every,
            fast_commit=FastCommit,
        )
        codec = definition.codec()
        self._runner = GraphRunner(codec) if definition.is_graph else EpochRunner(codec)
        self._transport: Transport | None = None
        if connect is not None:
            handlers = Handlers(self._on_control, self._on_copy, self._on_stray, control.lost)
            self._transport = connect(self._runner, codec, handlers)
            self._transport.urgent = ALWAYS
            self._transport.streams_copies = definition.is_graph and self._transport.moves_in_background
        self._warnings = JobWarnings(rank, self._transport)
        self._collectives: Collectives | None = None
        self._delays: Delays | None = None
        if isinstance(self._runner, GraphRunner):
            self._collectives = Collectives(rank, self._runner, self._warnings.warn)
            self._delays = Delays(self._runner, self._collectives, codec, config.epochs)
        self._messenger = RankMessenger(rank, self._runner, codec, self._transport, control.needs_boundary)
        self._messenger.is_behind = lambda: self._member.has_backups and self._member.is_behind
        ends = ChannelEnds(self._runner, self._messenger, self._collectives, self._delays)
        self._replicas = Replicas(definition, self._runner, ends)
        if self._delays is not None:
            self._delays.replicas = self._replicas
        self._take_results = definition.take_results
        self._results = ResultExchange(rank, codec, self._transport, only_main=config.results == "main")
        self._awaits_results = False
        self._lookahead = Lookahead(rank, self._member, self._replicas, self._runner, self._transport, control)
        self._composing = Composing(
            rank, self._member, self._replicas, self._runner, self._transport, self._delays, self._lookahead.repeat
        )
        self._queue: deque[tuple[Callable[..., RankActions], tuple[Any, ...]]] = deque()
        self._committer = snapshots.committer(self._transport, self._queue)
        self._saves_always = config.snapshot_grid == 1
        self._saving_s = self._waiting_s = 0.0
        self._balance = 0
        """Of the last epoch: see `taskgraph.protocol.commit.Contribution`."""
        is_timed = definition.is_graph and bool(config.watch or config.balance)
        self._balancing = Balancing(
            config,
            rank,
            self._member,
            self._replicas,
            self._runner,
            self._transport,
            control,
            is_on=is_timed,
            waited_s=self._waited_s,
        )
        self._pacer: Pacer | None = None
        if config.snapshot_grid is None:
            is_wanted = self._wants_snapshot if config.balance else control.wants_snapshot
            self._pacer = Pacer(config, self._member, self._replicas, self._spent_s, is_wanted)
        self._outbox: dict[Rank, list[list[Any]]] = {}
        """The copies of snapshots that consecutive actions send. Those for one rank leave as one message."""
        self._awaits_copies = False
        """Whether the copies in `_outbox` have to arrive before this rank reports its epoch."""
        self._is_computing = False
        """While an epoch runs, messages are handled on arrival."""
        self._is_committing = False
        """While compiled code waits for a commit, a copy that only needs storing is stored on arrival."""
        self._arrived: ArrivedCopy | None = None
        self._shared = SharedCopies(self._member, snapshots, self._transport)
        self._fast_commit: FastCommit | None = None
        self._seen_fast_commit: object = None
        """The state of the member's fast path when `_fast_commit` was chosen."""
        self._until_first_commit = ExitStack()

    def run(self) -> int:
        """Run the job to its end.

        Returns
        -------
        int
            The exit status of the job.

        Raises
        ------
        JobEnded
            The job ended because of a failure.
        Exception
            Only in a job in one process: an error of user code, unchanged.
        """
        decision = self._decision
        history = decision.history
        while True:
            try:
                self._run_generation(decision, history)
            except Left as left:
                return left.status()
            except EpochAborted:
                pass
            except BaseException as error:
                # This returns if the error does not count. A rank that was cut off may have computed with invalid
                # memory, and a real error will occur again in the next generation.
                self._fail(self._replicas.explained(error))

            self._member.interrupted()
            self._stop_epochs()
            self._queue.clear()
            trace.reached("recovery.left")
            try:
                decision, history = self._control.next_decision(self._member.generation, self._serve)
            except Left as left:
                return left.status()
            except JobEnded as ended:
                self._pass_on(ended)
                raise
            trace.reached("recovery.decided")

    @property
    def has_results(self) -> bool:
        """Whether this rank could be the main one of a job that has finished."""
        if self._take_results is None:
            return self._decision.layout.primary(0) == self._rank
        return self._results.is_complete

    def hand_results_over(self, *, is_main: bool) -> None:
        """Give the results of a graph that has finished to its driver."""
        if self._take_results is not None and self._results.is_complete:
            self._take_results(self._results.known, is_main)

    def _fail(self, error: BaseException) -> None:
        """End the job because of an error, unless its epoch has run ahead or a failure came first."""
        task, epoch = self.where()
        early = self._lookahead.error
        if early is not None and early.error is error:
            task, epoch = early.task, early.epoch
        elif self._decision.lookahead and self._is_computing and self._lookahead.puts_off(error, task):
            return
        try:
            self._control.fail(error, task, epoch, self._member.generation)
        except JobEnded as ended:
            self._pass_on(ended)
            raise

    def _pass_on(self, ended: JobEnded) -> None:
        """Send the end of the job to the neighbors of this rank: they may have lost the connection to etcd."""
        for action in self._member.ended(ended.ending, everywhere=ended.everywhere):
            if isinstance(action, do.Send):
                self._send(action)

    def rehearse(self, boundary: Epoch) -> None:
        """Between two epochs, build each task anew from its protected state. Only for a job of one rank."""
        self._runner.close()
        self._replicas.rehearse(boundary, self._snapshots)
        if self._delays is not None:
            self._delays.adopt(self._composing.routes.to)
            self._delays.restored()

    def close(self) -> int:
        """Release all resources. Return the number of sends that MPI has not completed."""
        self._until_first_commit.close()
        self._replicas.stop_audit()
        self._runner.close()
        return self._transport.close() if self._transport is not None else 0

    def where(self) -> tuple[TaskId | None, Epoch | None]:
        """Return the task and the epoch whose user code is running or has just raised an error."""
        running, caller = self._runner.running, self._runner.caller
        entered = self._runner.entered
        if running is not None and caller is not None:  # a loop program, whose users know steps and not epochs
            return caller, None
        task = caller if running is None else running.task
        return task, (entered if entered >= 0 else None)

    @property
    def generation(self) -> Generation:
        """The generation that this rank has adopted."""
        return self._member.generation

    # ---- for other threads ----

    def plan(self) -> SnapshotPlan:
        """Return the boundaries with a snapshot."""
        return self._member.plan

    @property
    def primaries(self) -> list[Replica]:
        """The tasks that this rank runs."""
        return self._replicas.primaries

    @property
    def why_unprotected(self) -> tuple[str, ...]:
        """The state that the tasks of a graph need on this rank, and do not protect."""
        return self._replicas.why_unprotected

    def task_seconds(self) -> Mapping[TaskId, float]:
        """Return the recent time of each task of a graph in an epoch."""
        return self._balancing.task_seconds()

    def doing(self, frame: FrameType, *, was_held: bool, in_detail: bool) -> Doing:
        """Return what the main thread does, given its innermost frame. Compiled code has none of its own.

        Parameters
        ----------
        was_held
            Whether the main thread held the GIL until now. Compiled code releases it to wait and for large copies.
        in_detail
            Whether to find out which task it is waiting for. That is slow with many tasks.
        """
        # The sampler thread works this out from the main thread's stack, so the hot path pays nothing for being
        # watched.
        activity, code, fast_commit = marked_activity(frame), frame.f_code, self._fast_commit
        if code is Worker._compute.__code__ and self._runner.running is None:
            awaited = self._runner.awaited() if in_detail else []
            sources = (channel.source for channel in awaited if isinstance(channel, ChannelId))
            source = next((task for task in sources if self._decision.layout.primary(task) != self._rank), None)
            return Doing("waiting", OTHERS if source is None else f"task {source}")
        if code is Worker._run_epochs.__code__ and self._is_committing and fast_commit is not None:
            if was_held:
                activity = "computing"
            elif fast_commit.has_finished:
                activity = "waiting"
            else:
                activity = "saving"
        elif code in (Worker._run_generation.__code__, Worker._wait_to_finish.__code__):
            activity = "waiting"
        runs_task = activity == "computing" and self.where()[0] is not None
        return Doing(activity, OTHERS if activity == "waiting" else "", frame if runs_task else None)

    # ---- one generation ----

    def _run_generation(self, decision: Decision, history: History) -> None:
        """Adopt a decision, and execute the actions of the member until the rank leaves or the generation is over."""
        self._decision = decision
        self._until_first_commit.close()
        if len(decision.layout.primaries_of(self._rank)) > _MANY_TASKS:
            self._until_first_commit.enter_context(without_full_collections())

        # Drop what belongs to the old generation, above all the routes of its channels: they may lead to dead ranks.
        self._queue.clear()
        self._lookahead.adopt(decision)
        self._has_children = bool(tree_place(decision.live, self._rank).children)
        self._runner.close()
        self._runner.caller = None
        if self._transport is not None:
            self._transport.adopt(decision.generation)
        self._composing.adopt(decision)
        self._balancing.adopt(decision)
        self._warnings.adopt(decision)
        self._messenger.adopt(decision, self._composing.routes.to)
        if self._collectives is not None and self._delays is not None:
            self._collectives.adopt(decision, self._composing.routes.to)
            self._delays.adopt(self._composing.routes.to)
        self._results.adopt(decision)
        self._shared = SharedCopies(self._member, self._snapshots, self._transport)
        self._awaits_results = False

        # Results of `exit` outlive a recovery, and the new neighbors in the tree may not have them.
        if self._results.known:
            self._queue.append((self._pass_results_on, ()))

        # Faster ranks have already sent messages of this generation. They are delivered last, when all their recipients
        # have adopted it, and those for the member wait in the queue until the restore is done.
        actions = self._member.adopt(decision, history, self._snapshots.held())
        if self._transport is not None:
            self._transport.deliver_early()

        while True:
            actions = self._execute(actions)
            while not actions:
                if self._queue:
                    actions = self._next()
                elif not self._release_copies():
                    assert self._transport is not None  # a job of one rank never waits
                    began = time.monotonic()
                    self._transport.pump()
                    self._waiting_s += time.monotonic() - began

    def _execute(self, actions: RankActions) -> RankActions:
        """Execute actions. Return the actions that follow from the last of them."""
        answer: RankActions = ()
        if not actions:
            return answer
        ends = isinstance(actions[-1], do.Leave)  # the end of the job is valid in any generation
        admits, generation = self._snapshots.admits, self._member.generation
        for action in actions:
            if not ends and not admits(generation):  # `protocol.messages.may_act`
                raise EpochAborted

            # Copies are bundled only while they follow each other. They leave before any other action, because that may
            # run a whole epoch, during which the boundary could not become safe.
            if self._outbox and type(action) is not do.Replicate:
                self._empty_outbox()
            answer = _EXECUTE[type(action)](self, action) or ()
        if self._outbox:
            self._empty_outbox()
        return answer

    def _serve(self) -> bool:
        """Between generations: receive messages, and execute only those that end the job.

        Returns True if a message has arrived.
        """
        came = self._transport is not None and self._transport.serve()
        while self._queue:
            actions = self._next()
            if actions and isinstance(actions[-1], do.Leave):  # all others belong to the generation that is over
                self._execute(actions)
        return came

    # ---- epochs ----

    def _run_epochs(self, action: do.RunEpoch) -> RankActions:
        """Run an epoch or a stride, and further ones as long as compiled code commits them.

        Returns the actions that the member returns for the last one. Going through the member and `_execute` is
        slow next to a short epoch, so this loop stays with the committer until something unusual happens.
        """
        member, replicas, pacer, vote = self._member, self._replicas, self._pacer, _NO_VOTE
        epoch, reached, needs_lockstep = action.epoch, None, False
        fast_commit = self._fast_commit = self._begin_fast_path()
        if fast_commit is not None or epoch > self._decision.boundary:
            self._until_first_commit.close()
        has_callbacks = any(replica.overrides_committed for replica in replicas.primaries)
        called = -1 if fast_commit is None else fast_commit.called
        has_backups = self._transport is not None and member.has_backups
        has_lookahead = self._decision.lookahead > 0

        while True:
            if has_lookahead:
                idle, balance, boundary = self._run_stride(epoch)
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
                idle = self._compute(epoch)
                balance = self._balance
                boundary, following = epoch + 1, epoch + 2

            if has_backups and member.is_behind:
                self._receive_acknowledgements()
            if pacer is not None:
                vote = pacer.vote(following)

            if fast_commit is None or self._committer is None or replicas.asked != NO_END or needs_lockstep:
                break
            if reached is not None or ((replicas.has_calls or replicas.has_delays) and fast_commit.saves_next):
                # The committer knows only full strides, and writes only arrays (`SlotWriter`). Its snapshot would lack
                # the pending calls of `on_commit` and the values with a delay, and a restore would lose them.
                self._committer.end()
                break

            self._is_committing = True
            done = self._committer.commit(idle, balance, vote)
            self._is_committing = False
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
        return member.finished(idle, replicas.asked, balance, vote, reached, needs_lockstep)

    def _run_stride(self, start: Epoch) -> tuple[int, int, Epoch]:
        """Run the epochs of a stride, and wait until it may be reported.

        Returns the bits of its idle epochs, its balance, and the boundary that the tasks have reached.
        """
        member, replicas, lookahead = self._member, self._replicas, self._lookahead
        assert self._transport is not None
        if not self._control.begins(start, member.committed):
            self._wait_to_begin(start)
        idle = balance = 0
        owes_commit = self._has_children
        for epoch in range(start, member.strides.after(start)):
            if lookahead.needs_each_epoch and not lookahead.before_epoch(epoch):
                break
            if self._compute(epoch):
                idle |= 1 << (epoch - start)
            balance += self._balance
            lookahead.reached = epoch + 1
            if lookahead.needs_each_epoch or replicas.asked != NO_END:
                lookahead.after_epoch()
            if owes_commit:
                owes_commit = self._pass_commit_on()
        if self._queue or not (member.may_finish and lookahead.may_finish):
            self._wait_to_finish()
        return idle, balance % 2**64, lookahead.reached

    def _wait_to_finish(self) -> None:
        """Answer messages, as during an epoch, until the previous stride is committed and any end is confirmed."""
        assert self._transport is not None
        self._is_computing = True
        self._handle_all()
        while not (self._member.may_finish and self._lookahead.may_finish):
            self._transport.pump()
            self._handle_all()  # after a commit, copies may ask for their pieces
        self._is_computing = False

    def _wants_snapshot(self, boundary: Epoch) -> bool:
        return self._control.wants_snapshot(boundary) or self._balancing.wants_snapshot(boundary)

    def _waited_s(self) -> float:
        """Return how long this rank has waited for commits."""
        return self._waiting_s + (0 if self._committer is None else self._committer.waiting_ns / 1e9)

    def _spent_s(self) -> float:
        """Return how long this rank has spent on snapshots: its own, their copies, and the copies of others."""
        writing_ns = 0 if self._committer is None else self._committer.saving_ns
        storing_ns = 0 if self._transport is None else self._transport.copying_ns
        return self._saving_s + (writing_ns + storing_ns) / 1e9

    def _stop_epochs(self) -> None:
        """Reset the state of the epoch that was interrupted, as the generation is over."""
        self._is_computing = self._is_committing = False
        self._outbox.clear()
        self._awaits_copies = False
        if self._committer is not None:
            self._committer.end()

    def _check_floor(self) -> None:
        """Raise EpochAborted if the generation is over, like `_execute` before each action."""
        if not self._snapshots.admits(self._member.generation):  # `protocol.messages.may_act`
            raise EpochAborted

    def _begin_fast_path(self) -> FastCommit | None:
        """Let compiled code commit the next epochs. Return its commit state, or None if it cannot commit them."""
        fast_commit = self._seen_fast_commit = self._member.fast_commit
        if self._committer is None or not isinstance(fast_commit, FastCommit):
            return None
        writers = self._snapshots.writers(replica.id for replica in self._replicas.primaries)
        if writers is None and self._saves_always:
            return None
        copy = self._send_copies if self._member.has_backups else None
        copy_writers = self._snapshots.copy_writers(replica.id for replica in self._replicas if replica.context is None)
        self._committer.begin(fast_commit, self._member.generation, writers, copy, copy_writers)
        return fast_commit

    @counts_as("saving")
    def _send_copies(self, boundary: Epoch) -> None:
        """Send the snapshots that compiled code has taken at a boundary to the backups."""
        saving_s = self._saving_s
        self._execute(self._member.copies(boundary))
        self._saving_s = saving_s  # compiled code counts this time

    def _compute(self, epoch: Epoch) -> bool:
        """Run an epoch up to its commit. Return True if no task composed anything."""
        self._runner.begin(epoch)
        if trace.hook is not None:
            trace.hook("epoch", epoch)
        self._is_computing = True

        # From here on messages are handled on arrival, so the queued ones go first or they would be overtaken.
        if self._queue or self._shared.waiting.copies:
            self._handle_all()

        replicas = self._replicas
        is_audited = epoch >= replicas.next_audit
        if is_audited:
            replicas.before_audit()
        idle = self._composing.compose(epoch)
        self._runner.run()
        self._balance = self._runner.balance
        if replicas.has_delays and self._delays is not None:
            self._balance = (self._balance + self._delays.finish(epoch)) % 2**64

        # After `self.x = self.x + 1`, the protected array is no longer the one that the task uses. This has to be
        # caught before the snapshot, which would save the stale one.
        if first_changed(replicas.bindings) >= 0:
            replicas.check_changed_tasks()
        if is_audited:
            replicas.audit(epoch)
        if epoch >= self._balancing.due:
            self._balancing.after_epoch(epoch)

        # MPI may still be reading arrays that were put with `copy=False`, and the next epoch may write to them.
        if self._transport is not None:
            if trace.hook is not None:
                trace.hook("send.pending", None)
            self._transport.finish_sends()
        self._is_computing = False
        return idle

    def _pass_commit_on(self) -> bool:
        """Handle the messages that have arrived. Return True if the previous stride is not committed yet.

        Messages are normally handled while a rank waits for values. A rank that never has to wait would hold up the
        commit for its whole subtree until the end of its own stride.
        """
        assert self._transport is not None
        self._is_computing = True
        while self._transport.poll():
            pass
        self._is_computing = False
        return not self._member.may_finish

    def _receive_acknowledgements(self) -> None:
        """Receive acknowledgements that arrived during the epoch, so that this rank's contribution includes them."""
        assert self._transport is not None
        self._is_computing = True
        self._transport.drain()
        self._is_computing = False

    @counts_as("waiting")
    def _wait_to_begin(self, epoch: Epoch) -> None:
        """Answer messages, as during an epoch, until the next epoch may begin."""
        assert self._transport is not None
        self._is_computing = True
        self._handle_all()
        while not self._control.begins(epoch, self._member.committed):
            if not self._transport.serve():
                time.sleep(NAP_S)
            self._handle_all()  # after a commit, copies may ask for their pieces
        self._is_computing = False

    # ---- actions ----

    def _send(self, action: do.Send) -> None:
        assert self._transport is not None
        self._transport.send_control(action.to, action.topic, 0, action.data)
        if trace.hook is not None and action.topic in _COMMITTING:
            trace.hook("commit.sent", None)
        elif trace.hook is not None and action.topic in _ENDING:
            trace.hook("commit.ending", None)

    @counts_as("saving")
    def _snapshot(self, action: do.TakeSnapshot) -> RankActions:
        began = time.monotonic()
        self._snapshots.take(action, self._replicas)
        self._saving_s += time.monotonic() - began

        # With `tg.run`, the progress thread cannot move copies during the steps, because the program's libraries may
        # call MPI at the same time. So they are sent now, while all ranks wait for the commit. No value then has to
        # queue after them, and the pacing sees their whole cost.
        self._awaits_copies = self._messenger.is_connected and self._member.has_backups
        trace.reached("snapshot.complete")
        return self._member.snapshot_taken()

    @counts_as("recovering")
    def _restore(self, action: do.Restore) -> RankActions:
        if not self._decision.is_first:
            trace.reached("recovery.adopted")
        began = time.monotonic()
        committed_called = self._replicas.adopt(action, self._member.generation, self._snapshots)

        # A snapshot contains the calls of `on_commit` that were pending when it was taken. Some have been made since.
        for task, calls_done in self._decision.calls_done:
            self._replicas.forget_calls(task, calls_done)
        if self._delays is not None:
            self._delays.restored()
        if self._pacer is not None:
            self._pacer.adopted()
        self._balancing.restored(time.monotonic() - began)
        self._control.resumed(self._decision)
        if not self._decision.is_first:
            trace.reached("recovery.restored", self._decision)
        return self._member.restored(committed_called)

    def _purge(self, action: do.Purge) -> None:
        self._snapshots.adopt(self._member.generation, action.history)

    def _record(self, action: do.RecordCommit) -> None:
        trace.reached("commit.received")
        self._snapshots.record(action.commit_point)
        trace.reached("commit.recorded")

    @counts_as("saving")
    def _replicate(self, action: do.Replicate) -> None:
        trace.reached("replicate.begin")
        began = time.monotonic()
        frames = self._snapshots.copy_frames(action)
        if frames is not None:
            self._outbox.setdefault(action.to, []).append(frames)
        self._saving_s += time.monotonic() - began

    @counts_as("saving")
    def _empty_outbox(self) -> None:
        assert self._transport is not None
        began = time.monotonic()
        outbox, self._outbox = self._outbox, {}
        awaits, self._awaits_copies = self._awaits_copies, False
        if self._messenger.is_connected:
            self._transport.streams_copies = awaits
        for rank, copies in outbox.items():
            for frames in bundled(copies):
                self._transport.send_copy(rank, frames)
                trace.reached("replicate.sent")
        if awaits:
            self._transport.finish_copies()
        self._saving_s += time.monotonic() - began

    def _explain_mismatch(self, action: do.ExplainMismatch) -> None:
        self._composing.explain_mismatch(action.epoch)

    def _committed(self, action: do.CallCommitted) -> None:
        self._replicas.may_ask = self._member.phase is not RankPhase.ENDING
        self._replicas.committed(action.task, action.start, action.stop, self._snapshots)

    def _exit(self, action: do.CallExit) -> RankActions:
        self._control.finishing()
        self._replicas.may_ask = False
        if trace.hook is not None:
            tasks = set(action.tasks) - self._results.known.keys()
            exiting = [replica for replica in self._replicas if replica.id in tasks]
            trace.hook("exit", (self._member.generation, exiting))
            trace.hook("commit.exiting", None)
        results = self._replicas.exit(task for task in action.tasks if task not in self._results.known)
        if self._take_results is None:
            return self._member.exited()
        self._results.add(results)
        self._awaits_results = True
        return self._pass_results_on()

    def _on_results(self) -> RankActions:
        return self._pass_results_on() if self._member.phase is not RankPhase.AWAY else ()

    def _pass_results_on(self) -> RankActions:
        """Send results on, and tell the member that the tasks have exited once this rank has all that it needs."""
        self._results.pass_on()
        if not (self._awaits_results and self._results.has_enough):
            return ()
        self._awaits_results = False
        return self._member.exited()

    def _mark_over(self, action: do.MarkOver) -> None:
        self._results.finish()
        self._snapshots.mark_over(self._member.generation, action.status)

    def _conclude(self, action: do.Conclude) -> RankActions:
        self._control.conclude(self._member.generation, action.status)
        return self._member.concluded()

    def _leave(self, action: do.Leave) -> None:
        raise Left(action.ending)

    def _await_newer_decision(self, action: do.AwaitNewerDecision) -> None:
        raise EpochAborted

    # ---- messages: the transport calls these while it waits ----

    def _on_control(self, source: Rank, topic: int, epoch: Epoch, data: bytes) -> None:
        kind = _TOPICS[topic]
        if topic in _COMPOSING:
            self._composing.receive(source, kind, epoch, data)
            return
        if kind is Topic.RESULTS:
            self._results.receive(data)
            self._queue.append((self._on_results, ()))  # always queued: passing them on may wait, within this wait
            return
        if kind is Topic.WARNING:
            self._warnings.receive(data)
            return
        if kind in halting.TOPICS:
            self._lookahead.receive(source, kind, data)
            return
        if kind is Topic.TIMES:
            self._balancing.receive(epoch, data)
            return
        if kind is Topic.WANT_PIECES:
            self._handle(self._send_pieces, source, data)
            return
        if kind is Topic.FENCED:
            self._control.fenced(source)
        self._handle(self._member.receive, source, kind, data)

    @counts_as("saving")
    def _on_copy(self, source: Rank, frames: list[Any]) -> None:
        if are_pieces(frames):
            self._handle(self._store_pieces, frames)
        else:
            self._on_copies(source, unbundled(frames))
        if self._is_computing and self._shared.waiting.copies:
            self._handle_all()

    def _on_copies(self, source: Rank, copies: list[list[Any]]) -> None:
        if len(copies) > 1 and self._committer is not None:
            del copies[: self._committer.receive_copies(source, copies)]
        for copy in map(decode_copy, copies):
            # Queuing the copy would make the committer leave the fast path. One that brings no newer commit changes
            # nothing in the member, so it can be stored during the wait.
            if self._is_committing and not self._queue and self._member.takes_at_once(copy.commit_point):
                self._execute(self._copy(source, copy))
            else:
                self._handle(self._copy, source, copy)

    def _copy(self, source: Rank, copy: ArrivedCopy) -> RankActions:
        # A copy may be acknowledged only once this host has its shared pieces. While one is waiting, those without
        # pieces pass through the same list, so that the copies of a task keep their order
        # (`taskgraph.protocol.shared_pieces`).
        if not (copy.pieces or self._shared.waiting.copies):
            return self._accept_copy(source, copy)
        self._shared.waiting.add(source, copy.snapshot, copy.pieces, copy)
        return ()

    def _send_pieces(self, backup: Rank, request: bytes) -> RankActions:
        assert self._transport is not None
        if self._messenger.is_connected:  # no stream: during its steps, a loop polls too rarely to move one
            self._transport.streams_copies = False
        self._shared.send(backup, request)
        return ()

    def _store_pieces(self, frames: list[Any]) -> RankActions:
        self._shared.store(frames)
        return ()

    def _release_copies(self) -> bool:
        """Queue the copies that need not wait for pieces any more, before later messages. Return True if any is."""
        if self._shared.waiting.copies:
            self._queue.extendleft((self._accept_copy, ready) for ready in reversed(self._shared.review()))
        return bool(self._queue)

    def _accept_copy(self, source: Rank, copy: ArrivedCopy) -> RankActions:
        self._arrived = copy
        return self._member.copy_arrived(
            source, copy.snapshot, copy.base, copy.commit_point, self._snapshots.held_of(copy.snapshot.task)
        )

    @counts_as("saving")
    def _store(self, action: do.Store) -> None:
        """Store the copy that has just arrived.

        This is an action of its own because a commit that is executed before it may free the slot that it needs.
        """
        arrived, self._arrived = self._arrived, None
        assert arrived is not None
        trace.reached("replicate.arrived")
        began = time.monotonic()
        is_stored = self._snapshots.store(arrived)
        if not (self._is_computing or self._is_committing):  # else the transport counts this time
            self._saving_s += time.monotonic() - began
        if is_stored:
            trace.reached("replicate.stored")
            self._execute(self._member.stored(action.source, action.snapshot))
        else:  # the host lacks the snapshot that the change applies to, or the copy was damaged on the way
            copy = Copy(action.snapshot.task, action.snapshot.boundary).encode()
            self._send(do.Send(action.source, Topic.WANT_FULL_COPY, copy))

    def _handle(self, event: Callable[..., RankActions], *details: Any) -> None:
        """Handle a message at once during an epoch; else queue it."""
        if self._is_computing:
            self._execute(event(*details))
        else:
            self._queue.append((event, details))

    def _handle_all(self) -> None:
        """Handle all queued messages, and the copies that need not wait any more."""
        while self._queue or self._release_copies():
            self._execute(self._next())

    def _next(self) -> RankActions:
        """Handle the oldest queued message. Return the actions that follow from it."""
        event, details = self._queue.popleft()
        return event(*details)

    def _on_stray(self, source: Rank, generation: Generation) -> None:
        """Tell a rank that still sends in an old generation that the job has gone on without it, if that is so."""
        listed = source in self._decision.host_of
        if fate(self._member.generation, generation, listed) is Fate.FENCE and self._transport is not None:
            self._transport.send_control(source, Topic.FENCED, 0, b"")


_EXECUTE: Mapping[type, Callable[[Worker, Any], RankActions | None]] = {
    do.Send: Worker._send,
    do.RunEpoch: Worker._run_epochs,
    do.ExplainMismatch: Worker._explain_mismatch,
    do.TakeSnapshot: Worker._snapshot,
    do.Restore: Worker._restore,
    do.Purge: Worker._purge,
    do.RecordCommit: Worker._record,
    do.Replicate: Worker._replicate,
    do.Store: Worker._store,
    do.CallCommitted: Worker._committed,
    do.CallExit: Worker._exit,
    do.MarkOver: Worker._mark_over,
    do.Conclude: Worker._conclude,
    do.Leave: Worker._leave,
    do.AwaitNewerDecision: Worker._await_newer_decision,
}
