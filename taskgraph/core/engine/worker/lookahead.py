"""Handle the epochs that a rank has run ahead under the option ``lookahead``, which may have to be undone.

The rules are in `taskgraph.core.protocol.strides` and `taskgraph.core.protocol.halting`.
"""

from __future__ import annotations

from collections.abc import Iterable

from taskgraph._native.channels.channel import EpochRunner
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.protocol.decision import Decision
from taskgraph.core.protocol.halting import Halting, RankProgress
from taskgraph.core.protocol.inventory import NO_END
from taskgraph.core.protocol.member import Member
from taskgraph.core.protocol.messages import Send, Topic
from taskgraph.core.protocol.rollback import Rollbacks
from taskgraph.core.protocol.strides import Repeat
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.replicas import Replicas
from taskgraph.core.snapshots.samples import Sample, samples_of
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Epoch, Rank, TaskId


class Lookahead:
    """Stops one rank at the epoch in which the job ends, and raises the errors that were postponed.

    Attributes
    ----------
    reached
        The boundary that the tasks of this rank have reached. The loop sets it after each epoch.
    needs_each_epoch
        Whether the loop must call `before_epoch` and `after_epoch` even though no local task has asked for the end.
        While this is false, `may_finish` is true.
    """

    def __init__(
        self,
        rank: Rank,
        member: Member,
        replicas: Replicas,
        runner: EpochRunner,
        transport: Transport | None,
        control: Control,
        rollbacks: Rollbacks,
    ) -> None:
        self._rank, self._member, self._replicas = rank, member, replicas
        self._runner, self._transport, self._control = runner, transport, control
        self.reached: Epoch = -1
        self.needs_each_epoch = False
        self._rollbacks = rollbacks
        self._at_end: dict[TaskId, dict[str, Sample]] = {}

    def adopt(self, decision: Decision) -> None:
        """Enter a generation, before the tasks are restored."""
        repeat = decision.repeat
        if repeat is not None and repeat.status != NO_END and self._progress == (repeat.until, repeat.until - 1):
            self._at_end = {replica.id: samples_of(replica) for replica in self._replicas.primaries}
        self._decision, self.reached = decision, decision.boundary
        has_tasks = bool(decision.layout.primaries_of(self._rank))
        self.halting = Halting(tree_place(decision.live, self._rank), has_tasks=has_tasks)
        self.needs_each_epoch = self._rollbacks.postponed is not None or bool(self._at_end)

    @property
    def _progress(self) -> RankProgress:
        return RankProgress(self.reached, self._runner.entered)

    def before_epoch(self, epoch: Epoch) -> bool:
        """Return False if the job ends before this epoch. Raise a postponed error if it is due now."""
        self._rollbacks.before_epoch(epoch)
        return epoch < self.halting.limit

    def after_epoch(self) -> None:
        """Tell the other ranks that a task has asked for the end, or that this rank has reached it."""
        repeat = self._decision.repeat
        if self._at_end and repeat is not None and self.reached == repeat.until:
            self._compare_end()
        # In lockstep no rank can be ahead, so the request simply travels with the commit of the epoch.
        is_lockstep = self._member.strides.is_lockstep(self.reached - 1)
        self._execute(self.halting.advanced(self._progress, NO_END if is_lockstep else self._replicas.shutdowns.asked))

    @property
    def may_finish(self) -> bool:
        """Whether this rank may report its stride. It may not while it has stopped for an unconfirmed end."""
        return self.reached < self.halting.limit or self.halting.is_confirmed

    def receive(self, source: Rank, topic: Topic, data: bytes) -> None:
        """Handle a message of `taskgraph.core.protocol.halting`."""
        self._execute(self.halting.receive(source, topic, data, self._progress))

    def _execute(self, actions: Iterable[Send | Repeat]) -> None:
        assert self._transport is not None
        for action in actions:
            if isinstance(action, Send):
                self._transport.send_control(action.to, action.topic, 0, action.data)
            else:
                self._control.ask_move(self._decision.generation, action)
        self.needs_each_epoch |= self.halting.is_active

    def _compare_end(self) -> None:
        """Compare the tasks with their state at the same boundary before the job rolled back."""
        at_end, self._at_end = self._at_end, {}
        for replica in self._replicas.primaries:
            before, now = at_end.get(replica.id), samples_of(replica)
            paths = [
                path for path, sample in (before or {}).items() if not sample.is_opaque and now.get(path) != sample
            ]
            if paths:
                self._replicas.note_unprotected(
                    f"{paths[0]} of task {replica.id}",
                    "different after the job repeated its last epochs, which other ranks had run past: it depends on "
                    "the clock, on random numbers, or on state that is not protected",
                    "Run the job once with TASKGRAPH_REHEARSE=1 to find such state, or call shutdown in all tasks",
                )
                return
