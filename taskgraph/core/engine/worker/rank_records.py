"""Decide which epochs are recorded, so that a restore can check itself (`taskgraph.state.repeats`).

A graph records the epoch after a snapshot if it can afford that. Two rules make it likely that a failure finds a
record, and each costs it less than `PREFERRED_S` of work:

- After a record, the rank votes against snapshots until it can afford the next record.
- While an epoch is recorded, a recovery prefers the snapshot before, whose record is complete.

`tg.run` records the step after each snapshot, so it needs only the second rule.
"""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping

from taskgraph.core.definition import JobDefinition, ObservedEpoch
from taskgraph.core.engine.worker.control import Control
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.fast_member import FastMember
from taskgraph.core.protocol.inventory import SnapshotId
from taskgraph.core.protocol.messages import Restore, Topic
from taskgraph.core.protocol.pacing import PREFERRED_S, RECORD_WEIGHT, Pace
from taskgraph.core.protocol.tree import tree_place
from taskgraph.core.replicas import Replicas
from taskgraph.core.snapshots.records import HEAD, STORED_TASKS
from taskgraph.core.snapshots.snapshot_interface import SnapshotStore
from taskgraph.core.system.transport import Transport
from taskgraph.ids import Epoch, Rank, TaskId

RECORDED_TASKS = 16
"""A rank records at most this many of its tasks."""
_FIRST_S = 0.1
"""The guess for the time between two records."""


class RankRecords:
    """The records of one rank. It is the `TaskRecords` of a loop, which chooses its own steps.

    Attributes
    ----------
    look_at
        From this time on, the loop over epochs calls `begin` after each snapshot.
    is_stopping
        Whether the job was asked to stop. Any thread may call `hurry` to set it.
    has_updates
        See `RankOutputs`.
    set_pace
        See `Pacer.pace_records`.
    last
        The epoch that a stopping job runs only for its record, or -1.
    recorded
        The newest epoch that has ended with a record, or -1.
    """

    def __init__(
        self,
        definition: JobDefinition,
        rank: Rank,
        member: FastMember,
        replicas: Replicas,
        snapshots: SnapshotStore,
        transport: Transport | None,
        control: Control,
    ) -> None:
        self._rank, self._member, self._replicas, self._snapshots = rank, member, replicas, snapshots
        self._transport, self._control, config = transport, control, definition.config
        is_checked = config.check is not None or config.rehearse or config.replay_range
        self._observe = None if definition.user_tasks is None or is_checked else definition.user_tasks.observer()
        self._is_on = self._observe is not None or (definition.user_tasks is None and not is_checked)
        # With other values of these options, the program may differ from the one that wrote its checkpoint.
        self._is_same_program = config.resume in ("auto", "idempotent") and config.code_version is None
        # A loop chooses the length of its epochs, and takes a snapshot after each.
        self._sets_pace = (config.protect_every is None or definition.user_tasks is None) and config.max_lost_s is None
        self._pace, self._due_at, self._wanted = Pace(first=1, recent=2), 0.0, -1
        self._observed: Mapping[TaskId, ObservedEpoch] = {}
        self._first: dict[TaskId, bytes] = {}
        self._since, self._began, self._boundary = 0.0, 0.0, 0
        self._step_boundary, self._unrecorded = -1, set[TaskId]()
        self.look_at, self.is_stopping, self.last, self.recorded = math.inf, False, -1, -1
        self.has_updates: Callable[[], bool] = bool
        self._may_undo, self._step_s = True, math.inf
        self.set_pace: Callable[[float, float], None] = lambda began, interval_s: None

    def restored(self, restore: Restore) -> None:
        """Fetch the records of the tasks that have just been restored."""
        sources: list[SnapshotId | tuple[TaskId, Name]] = [*restore.snapshots[: 4 * RECORDED_TASKS]]
        if restore.checkpoint is not None and self._is_same_program:
            sources += [(task, restore.checkpoint) for task in restore.rebuild if task < STORED_TASKS]
        self._first = {one[0]: found for one in sources if self._is_on and (found := self._snapshots.record_of(one))}
        self._observed, self._since, self._boundary = {}, time.monotonic(), restore.boundary
        self.look_at, self.last, self.recorded = math.inf if self._observe is None else 0.0, -1, -1
        self._step_boundary, self._unrecorded = -1, set()
        self._snapshots.keep_older(-1)
        self._may_undo = True  # the tree is new, so the ranks say it again
        if self._observe is not None and self._sets_pace and not self._due_at:  # until the cost is known
            self.set_pace(-math.inf, _FIRST_S)

    # ---- `TaskRecords` ----

    def note_steps(self, step_s: float) -> None:
        """See `TaskRecords`."""
        self._step_s = step_s

    def first_run(self, task: TaskId) -> bytes | None:
        """See `TaskRecords`."""
        return self._first.pop(task, None)

    def has_use(self, boundary: Epoch) -> bool:
        """See `TaskRecords`."""
        return self._is_on and self._snapshots.keeps_records(boundary)

    def expect(self, task: TaskId, boundary: Epoch) -> None:
        """See `TaskRecords`."""
        if boundary != self._step_boundary:
            self._prefer(-1 if self._unrecorded else self._step_boundary, boundary)
            self._step_boundary, self._unrecorded = boundary, set()
        self._unrecorded.add(task)

    def keep(self, task: TaskId, boundary: Epoch, record: bytes) -> None:
        """See `TaskRecords`."""
        if (decision := self._member.decision) is None or not self._snapshots.admits(decision.generation):
            return  # a restore may have overwritten the values that the epoch has received
        self._snapshots.keep_record(headed := HEAD.pack(task, boundary, decision.generation) + record)
        for backup in decision.layout.replicas[task][1:] if self._transport and self._member.has_backups else ():
            self._transport.send_control(backup, Topic.RECORD, 0, headed)  # type: ignore[union-attr]
        if boundary == self._step_boundary:
            self._unrecorded.discard(task)
            if not self._unrecorded:  # the epoch goes on for many steps, and now has its record
                self._snapshots.prefer(-1, -1)
                self._keep_older(boundary)

    def receive(self, data: bytes) -> None:
        """Handle `Topic.RECORD`."""
        if data:
            self._snapshots.keep_record(data)
        elif self._may_undo and (decision := self._member.decision) is not None:
            self._may_undo, parent = False, tree_place(decision.live, self._rank).parent
            if self._transport is not None and parent is not None:
                self._transport.send_control(parent, Topic.RECORD, 0, b"")

    # ---- a graph's epochs ----

    def hurry(self, boundary: Epoch | None = None) -> None:
        """Record the epoch after a checkpoint, or with None that after any snapshot, because the job is stopping."""
        if self._observe is not None or (self._is_on and boundary is None):
            self._wanted, self.look_at = self._wanted if boundary is None else boundary, 0.0
            self.is_stopping |= boundary is None

    def look_again(self, epoch: Epoch) -> None:
        """Let `begin` be called again. A job in one process has a use for records only when it writes a checkpoint."""
        if self.look_at == math.inf and self._observe is not None and self.has_use(epoch):
            self.look_at = self._due_at

    def may_run_last(self, boundary: Epoch) -> bool:
        """Return whether a job that stops at a boundary runs the next epoch for its record."""
        if self._control.discards_epoch:
            return False
        is_short = time.monotonic() - self._since < PREFERRED_S * (boundary - self._boundary)
        is_short = is_short if self._observe is not None else self._is_on and self._step_s < PREFERRED_S
        return is_short and self._may_undo and not self.has_updates()

    def begin(self, epoch: Epoch) -> bool:
        """Prepare an epoch that may follow a snapshot. Return whether `end` has to be called after it."""
        now, primaries = time.monotonic(), self._replicas.primaries
        if self.has_updates():
            self.receive(b"")
        if epoch == self.last:
            self._control.discards_epoch = True
        if self._observe is None:  # a loop keeps its records by itself, and a stop only waits for them
            return True
        first, self._first = self._first, {}
        if self._replicas.recorder is not None or not (first or self.has_use(epoch)):
            self.look_at = math.inf
            return False
        is_due = now >= self._due_at or self.is_stopping or epoch == self._wanted
        tasks = [one for one in primaries if one.id in first] if first else []
        if is_due and epoch != self._boundary and self._member.plan.is_due(epoch):
            tasks = primaries[:RECORDED_TASKS]
        if tasks:
            self._prefer(self.recorded, epoch)
        self._observed = self._replicas.observe(tasks, self._observe, first)
        return bool(tasks) or epoch == self.last

    def _prefer(self, recorded: Epoch, boundary: Epoch) -> None:
        """Begin the record after a boundary. Until it is complete, a recovery prefers the one that was `recorded`."""
        before, self._began = self._began, time.monotonic()
        if recorded >= 0 and self._began - before < PREFERRED_S and self._may_go_back:
            self._snapshots.prefer(recorded, boundary)

    def _keep_older(self, recorded: Epoch) -> None:
        self._snapshots.keep_older(recorded if self._may_go_back and not self._member.has_backups else -1)

    @property
    def _may_go_back(self) -> bool:
        """Whether a recovery may undo safe epochs: all their effects can be undone, and no option sets the pace."""
        has_callbacks = self._replicas.call_bytes or any(one.overrides_committed for one in self._replicas)
        return self._sets_pace and not (has_callbacks or self.has_updates())

    def abandon(self) -> None:
        """Drop the record of an epoch that has failed."""
        self._observed = {}

    def end(self, epoch: Epoch) -> None:
        """Keep the records of an epoch, or compare it with its first run. Raises UsageError if state was lost."""
        if self._observe is None:
            self.recorded = epoch
            return
        observed, self._observed, began = self._observed, {}, time.monotonic()
        self._replicas.stop_observing()
        cost_s = sum(one.spent_s for one in observed.values())
        for task, one in observed.items():
            if (record := one.finish(epoch)) is not None:
                self.keep(task, epoch, record)
        now, self.recorded = time.monotonic(), epoch
        if epoch != self._boundary:
            voted_s = self._pace.due_s if self._sets_pace else math.inf  # the next snapshot may be decided already
            self._pace.note((cost_s + now - began) * RECORD_WEIGHT)
            self._due_at = self._began + min(voted_s, self._pace.due_s)
            if self._sets_pace:
                self.set_pace(self._began, self._pace.due_s)
        self.look_at = 0.0 if self.is_stopping or self._wanted > epoch else self._due_at
        self._keep_older(epoch)
