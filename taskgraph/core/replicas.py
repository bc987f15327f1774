"""The tasks of one rank: build them, restore them, and call their methods."""

from __future__ import annotations

import gc
import math
import sys
from bisect import bisect_left
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from types import FunctionType
from typing import Any, Protocol, TypeVar, cast

import numpy as np

from taskgraph import trace
from taskgraph._native.channels.channel import EpochRunner
from taskgraph._native.tasks.commit_calls import CommitCalls
from taskgraph._native.tasks.repeats import QuickContext, ReplicasBase
from taskgraph._native.tasks.task_contexts import set_context
from taskgraph.core.definition import JobDefinition, Observe, ObservedEpoch, ReplayRecorder
from taskgraph.core.protocol.attempts import generations_before
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.inventory import SnapshotId
from taskgraph.core.protocol.messages import Restore
from taskgraph.core.protocol.reasons import ReplayRun
from taskgraph.core.protocol.rollback import has_effects
from taskgraph.core.snapshots.log import RankLog
from taskgraph.core.snapshots.packs import as_piece
from taskgraph.core.snapshots.replica import Replica, largest_attributes
from taskgraph.core.snapshots.replicated_table import ReplicatedTable
from taskgraph.core.snapshots.shutdowns import Shutdowns
from taskgraph.core.snapshots.takeover import any_overrides_became_backup, build_patiently, overrides_became_backup
from taskgraph.core.tasks.callbacks import CallbackProgress
from taskgraph.core.tasks.context import Context, EndMaker
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.framework import Framework
from taskgraph.core.tasks.mpi_habits import advice_on
from taskgraph.core.tasks.own_context import AMBIGUOUS
from taskgraph.core.tasks.task import Task
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import NeedsRebuild, UsageError
from taskgraph.ids import Epoch, Generation, TaskId

_Answer = TypeVar("_Answer")


class HandedOver(NamedTuple):
    """A snapshot from another host: its parts, the epoch up to which ``committed`` had been called, and its form."""

    parts: Sequence[bytearray]
    committed_called: Epoch
    form: int

    def restore(self, replica: Replica, *, from_file: bool = False) -> Epoch:
        """Restore a task. Return `committed_called`."""
        for array, part in zip(replica.arrays, self.parts, strict=False):
            array.ravel("K").view(np.uint8)[:] = np.frombuffer(part, np.uint8)
        replica.load(self.parts[len(replica.arrays) :], 0, from_file=from_file)
        return self.committed_called


def copy_of_part(part: Any) -> bytearray:
    """Return the bytes of a part of a snapshot."""
    piece = as_piece(part)
    return bytearray((piece.copy() if isinstance(piece, DeviceMemory) else piece).data)


def _discard(replica: Replica) -> None:
    if replica.attributes is not None:
        replica.attributes.discard()


class RestoreSource(Protocol):
    """The part of `SnapshotStore` from which tasks are restored."""

    def admits(self, generation: Generation) -> bool:
        """Return True if a generation may still change anything on this host."""

    def declare(self, replica: Replica) -> None:
        """Take note of a task that has been built."""

    def release(self, task: TaskId) -> None:
        """Give up the memory for the snapshots of a task, of which this rank is no replica any more."""

    def restore(self, snapshot: SnapshotId, replica: Replica) -> Epoch:
        """Restore a task from a slot. Return the epoch up to which ``committed`` had been called."""

    def restore_from_checkpoint(self, checkpoint: Name, replica: Replica) -> Epoch:
        """Restore a task from a checkpoint. Return the epoch up to which ``committed`` had been called."""

    def note_calls(self, task: TaskId, calls_done: int) -> None:
        """Record that the `on_commit` calls of a task numbered below `calls_done` have been made.

        Raises
        ------
        EpochAborted
            The generation is over, so that this rank may make no further call.
        """


class Replicas(ReplicasBase):
    """The tasks of this rank, through all generations.

    Parameters
    ----------
    runner
        Its `caller` is set to the task whose user code runs outside of compute.
    maker
        Makes channel ends and processors.
    handed_over
        The snapshots that other hosts have sent for the tasks of this rank. Emptied once all are restored.
    recording
        Returns `Decision.recording` of the current generation.

    Attributes
    ----------
    primaries
        The tasks that this rank runs, by ascending id.
    unbuilt_bytes
        The size of the last copies of the tasks of which this rank keeps only snapshots.
    has_calls
        True if an `on_commit` call waits for a commit.
    has_objects
        True if a snapshot has held more than arrays.
    has_delays
        True if a task has used a channel with a delay, so that its snapshots may hold values in flight.
    has_files, epochs_write
        True if a task has written a file, and if one of its epochs has.
    call_bytes
        The size of all calls that have been registered.
    log
        What the tasks have logged.
    auditor
        What looks for unprotected state; None in a loop program.
    next_audit
        The epoch after which `audit` is due.
    recorder
        What records replays; None until one is wanted.
    """

    def __init__(
        self,
        definition: JobDefinition,
        runner: EpochRunner,
        maker: EndMaker,
        shutdowns: Shutdowns,
        handed_over: dict[TaskId, HandedOver],
        recording: Callable[[], ReplayRun | None] = lambda: None,
    ) -> None:
        self._definition, self._handed_over = definition, handed_over
        self._runner = runner
        self._maker = maker
        self._user_tasks = definition.user_tasks
        self._all: dict[TaskId, Replica] = {}
        self.primaries: list[Replica] = []
        self._unbuilt: dict[TaskId, int] = {}  # with the size of the last copy
        self.unbuilt_bytes = 0
        self._generation: Generation = 0
        self._is_large = False
        self._tasks: list[Task] = []
        self._unobserved: dict[int, Task] = {}
        self._contexts: list[Context] = []
        self._shared_tasks: set[int] = set()  # the ids of the objects that the builder has returned more than once
        self.shutdowns, self.replicated = shutdowns, ReplicatedTable(self._user_tasks)
        self.has_calls = self.has_delays = self.has_objects = self.has_files = self.epochs_write = False
        self.call_bytes = 0
        self.callbacks = CallbackProgress()
        self.log = RankLog(definition.config, sorts_names=definition.user_tasks is not None)
        self._with_calls: set[CommitCalls] = set()
        self.auditor = None if self._user_tasks is None else self._user_tasks.audit()
        self.next_audit: Epoch = sys.maxsize
        self._recording = recording
        self.recorder: ReplayRecorder | None = None

    def __iter__(self) -> Iterator[Replica]:
        return iter(self._all.values())

    def __getitem__(self, task: TaskId) -> Replica:
        return self._all[task]

    def adopt(
        self, restore: Restore, generation: Generation, snapshots: RestoreSource, is_large: Callable[[], bool] = bool
    ) -> dict[TaskId, Epoch]:
        """Adopt the layout of a generation.

        Restores or rebuilds the tasks that this rank runs, prepares those that it backs up, and drops all others.

        Parameters
        ----------
        is_large
            Called once the primaries are restored. Returns whether the state of the job is large.

        Returns
        -------
        dict
            For each task that was restored from a slot or a checkpoint, the epoch up to which ``committed`` had been
            called.
        """
        self.stop_audit()
        self._generation = generation
        self.callbacks.adopt(generation)
        self.shutdowns.adopt(restore.boundary, {snapshot.task for snapshot in restore.snapshots})
        before = self.replicated.adopt(restore, self._kept(restore, snapshots))
        self._forget_tasks(before)
        committed_called: dict[TaskId, Epoch] = {}
        for snapshot in restore.snapshots:
            load = partial(snapshots.restore, snapshot)
            committed_called[snapshot.task] = self._restore(snapshot.task, load, before, snapshots)
        for task in restore.rebuild:
            if restore.checkpoint is not None:
                load = partial(snapshots.restore_from_checkpoint, restore.checkpoint)
                committed_called[task] = self._restore(task, load, before, snapshots)
            elif (handed := self._handed_over.get(task)) is not None:
                committed_called[task] = self._restore(task, handed.restore, before, snapshots)
            else:
                self._restore(task, lambda replica: 0, before, snapshots)
        self._is_large = is_large()
        self._adopt_backups(restore.backups, before, snapshots)
        self._handed_over.clear()
        for task, late in self.shutdowns.late.items():
            self._all[task].calls.forget(late.calls_done)
        self._list_primaries()
        if self.auditor is not None:
            self.next_audit = self.auditor.begin(self.primaries, restore.boundary)
        return committed_called

    def _restore(
        self, task: TaskId, load: Callable[[Replica], Epoch], kept: dict[TaskId, Replica], snapshots: RestoreSource
    ) -> Epoch:
        """Restore this rank's copy of a task, or else a new one, and make it a primary. Return what `load` returns."""
        replica = kept.pop(task, None)
        if replica is None or (replica.objects is not None and not replica.objects.can_roll_back):
            replica = self._make(task, True, snapshots)
        try:
            committed_called = self._load(replica, load)
        except NeedsRebuild:
            trace.took("task built again for a restore")
            _discard(replica)
            replica = None
        if replica is None:
            gc.collect()  # a task and its context refer to each other, and the new one needs the memory
            replica = self._make(task, True, snapshots)
            committed_called = self._load(replica, load)
        self._promote(replica, self._generation)
        return committed_called

    def _load(self, replica: Replica, load: Callable[[Replica], Epoch]) -> Epoch:
        self._context_of(replica)  # the state may refer to it, and to its channels
        self._runner.caller = replica.id
        if replica.attributes is None:
            committed_called = load(replica)
        else:  # unpickling and the task's own `load` may draw numbers
            committed_called = replica.attributes.stream.switch.idle.call(load, replica)
        self._runner.caller = None
        return committed_called

    def _forget_tasks(self, kept: Mapping[TaskId, Replica]) -> None:
        """Drop all references to the tasks. Those that are not kept free their memory before others are built."""
        has_garbage = self._is_large and len(kept) < len(self._all)
        for task in self._all.keys() - kept.keys():
            _discard(self._all[task])
        self._all, self.primaries, self._runner.streams = {}, [], None
        self._tasks, self._contexts, self._with_calls, self._unobserved = [], [], set(), {}
        if has_garbage:
            gc.collect()  # a task and its context refer to each other

    def _adopt_backups(
        self, tasks: Sequence[TaskId], built: Mapping[TaskId, Replica], snapshots: RestoreSource
    ) -> None:
        """Keep the backups that are built. Build new ones only at the start, when no epoch waits for that."""
        sizes, self._unbuilt = self._unbuilt, {}
        for task in tasks:
            if task in built:
                self._all[task] = built[task]
            elif task in sizes or self._may_stay_unbuilt(task, snapshots):
                self._unbuilt[task] = sizes.get(task, 0)
                if task not in sizes:  # this rank may have run it
                    snapshots.release(task)
            else:
                replica = self._all[task] = self._make(task, False, snapshots)
                if self._generation:
                    self._call(replica, replica.task.became_backup)
                elif len(self._all) == 1 and self._may_stay_unbuilt(task, snapshots):
                    # On a rank without primaries, only this `init` has shown that the tasks use a device.
                    _discard(replica)
                    self._all, self._unbuilt[task] = {}, 0
                    self.replicated.clear()
        self.unbuilt_bytes = sum(self._unbuilt.values())

    def note_copy(self, task: TaskId, nbytes: int) -> None:
        """Take note of the size of a snapshot that this rank has received as a backup."""
        if task in self._unbuilt:
            self.unbuilt_bytes += nbytes - self._unbuilt[task]
            self._unbuilt[task] = nbytes

    def _may_stay_unbuilt(self, task: TaskId, snapshots: RestoreSource) -> bool:
        if self._user_tasks is None:
            return False
        config = self._definition.config
        is_lazy = config.lazy_backups
        if is_lazy is None:
            is_lazy = config.backups is None or self._is_large or self._user_tasks.uses_devices()
        if not (self._generation or is_lazy):
            return False
        trace.took("lazy backup" if is_lazy else "backup that a recovery leaves unbuilt")
        # The builder may be as slow as `init`, so it is not asked if the classes of the program's tasks tell.
        sample = next(iter(self), None)
        if sample is not None and not overrides_became_backup(sample.task) and not any_overrides_became_backup():
            return True
        build = partial(self._definition.build, task)
        if sample is not None and sample.attributes is not None:
            build = partial(sample.attributes.stream.call_apart, build)
        return not overrides_became_backup(self._attempt(task, build, snapshots))

    def _kept(self, restore: Restore, snapshots: RestoreSource) -> dict[TaskId, Replica]:
        """Return the replicas that go on in a generation. A primary does not go on as a backup: that has not run."""
        running = {snapshot.task for snapshot in restore.snapshots}
        if restore.checkpoint is not None and self._is_large and self._user_tasks is not None:
            # A checkpoint is read straight into the live state. Building the task again would take time and memory.
            running |= {task for task in restore.rebuild if task in self._all and not self._all[task].read_checkpoint}
        backups = frozenset(restore.backups)
        for task in {*self._all, *self._unbuilt} - running - backups:
            snapshots.release(task)
        return {
            task: replica
            for task, replica in self._all.items()
            if task in running or (task in backups and replica.context is None)
        }

    def rehearse(self, boundary: Epoch, snapshots: RestoreSource) -> None:
        """Build each task anew and restore it, as if a failure had moved it to this rank."""
        self.stop_audit()
        saved = {old.id: HandedOver(list(map(copy_of_part, self.parts(old.id))), 0, 0) for old in self.primaries}
        self._forget_tasks({})
        self.replicated.clear()
        generation, self._generation = self._generation, 1
        for task, handed in saved.items():
            self._restore(task, handed.restore, {}, snapshots)
        self._generation = generation
        self._list_primaries()
        if self.auditor is not None:
            self.next_audit = self.auditor.begin(self.primaries, boundary)

    def _list_primaries(self) -> None:
        self.primaries.sort(key=lambda replica: replica.id)
        self.log.adopt(replica.log for replica in self.primaries)
        self.replicated.note_primaries(self.primaries)
        self._definition.takes_tasks([replica.id for replica in self.primaries])
        self.note_calls()
        is_recorded = self._recording() or self._definition.config.replay_range
        if is_recorded and self.recorder is None and self._user_tasks is not None:
            self.recorder = self._user_tasks.recorder()
        self._tasks = [self._wrapped(replica) for replica in self.primaries]
        self._contexts = [replica.context for replica in self.primaries if replica.context is not None]
        self._runner.streams = [one.attributes.stream for one in self.primaries if one.attributes is not None] or None
        counts = Counter(id(replica.task) for replica in self._all.values())
        self._shared_tasks = {task for task, count in counts.items() if count > 1}
        for replica in self.primaries:
            self._set_context(replica, replica.context)

    def observe(
        self, replicas: Iterable[Replica], observe: Observe, first: Mapping[TaskId, bytes]
    ) -> dict[TaskId, ObservedEpoch]:
        """Put observers in the place of some primaries until `stop_observing`, given the records that they repeat."""
        observed = {}
        for replica in replicas:
            at = bisect_left(self.primaries, replica.id, key=lambda one: one.id)
            self._unobserved[at] = task = self._wrapped(replica)
            observed[replica.id] = observe(replica, task, first.get(replica.id))
            self._tasks[at] = cast(Task, observed[replica.id])
        return observed

    def stop_observing(self) -> None:
        """Undo `observe`."""
        while self._unobserved:
            at, self._tasks[at] = self._unobserved.popitem()

    def _wrapped(self, replica: Replica) -> Task:
        task = self._definition.wrap(replica.id, replica.task)
        return task if self.recorder is None else self.recorder.wrap(replica, task, self._recording())

    def _set_context(self, replica: Replica, context: object) -> None:
        set_context(replica.task, AMBIGUOUS if id(replica.task) in self._shared_tasks else context)

    def _promote(self, replica: Replica, generation: Generation) -> None:
        """Make a replica the primary of its task in a generation."""
        was_primary = replica.context is not None
        replica.framework.is_primary = True
        replica.context = self._context_of(replica)
        replica.context._discard_composition()
        self._all[replica.id] = replica
        self.primaries.append(replica)
        if generations_before(generation) and not was_primary:
            self._call(replica, replica.task.became_primary)

    def _context_of(self, replica: Replica) -> Context:
        config, framework = self._definition.config, replica.framework
        if framework._context is None:
            framework._context = QuickContext(
                replica.id,
                config.num_tasks,
                self._definition.linkages,
                config.seed,
                self.shutdowns.ask,
                self._maker,
                partial(self._on_commit, replica.calls),
                replica.log,
            )
            framework._context._replicated = framework._replicated_states
        return cast(Context, framework._context)

    def _make(self, task_id: TaskId, is_primary: bool, snapshots: RestoreSource) -> Replica:
        """Build a task and run its `init`, and declare it to the snapshots."""
        build = partial(self._build, task_id, is_primary)
        audited = build if self.auditor is None else partial(self.auditor.build, task_id, build)
        replica = self._attempt(task_id, audited, snapshots)
        self._runner.caller = task_id
        snapshots.declare(replica)
        self._runner.caller = None
        return replica

    def _attempt(self, task: TaskId, build: Callable[[], _Answer], snapshots: RestoreSource) -> _Answer:
        """Call user code that builds a task. At the start of a job, a missing file is an error at once."""
        self._runner.caller = task
        is_current = partial(snapshots.admits, self._generation)
        built = build_patiently(task, build, is_current) if self._generation else build()
        self._runner.caller = None
        return built

    def _build(self, task_id: TaskId, is_primary: bool) -> Replica:
        """Build a task and run its `init`.

        Raises
        ------
        UsageError
            The builder returned no `Task`.
        """
        task = self._definition.build(task_id)
        if not isinstance(task, Task):
            raise UsageError(f"the task builder returned {task!r} for task {task_id}: it must return a taskgraph.Task")
        framework = Framework(
            task_id,
            self._definition.config.num_tasks,
            is_primary,
            self.shutdowns.ask,
            self.replicated.find,
            (lambda: None) if self._user_tasks is None else self._user_tasks.device,
        )
        framework._task = task
        set_context(task, framework._outside_epoch)
        self._definition.wrap(task_id, task).init(framework)
        return self._definition.replica_of(task, framework)

    @property
    def runs_bytecode(self) -> bool:
        """Whether some task that this rank runs has its ``set_epoch`` in Python, and not in compiled code."""
        return any(isinstance(type(task).set_epoch, FunctionType) for task in self._tasks)

    def before_audit(self) -> None:
        """Prepare `audit`, before its epoch."""
        assert self.auditor is not None
        self.auditor.before_look()

    def audit(self, epoch: Epoch) -> None:
        """Look for unprotected state after an epoch. Raises UsageError if there is some, and the job is strict."""
        assert self.auditor is not None
        self.next_audit = self.auditor.look(epoch)

    @property
    def why_unprotected(self) -> tuple[str, ...]:
        """What the audit has found."""
        return () if self.auditor is None else self.auditor.reasons

    @property
    def doubts(self) -> tuple[str, ...]:
        """The variables of which the audit cannot tell whether they need protection."""
        return () if self.auditor is None else self.auditor.doubts

    def note_unprotected(self, subject: str, why: str, remedy: str) -> None:
        """Report state that may not be protected, like the audit."""
        assert self.auditor is not None
        self.auditor.add_finding(subject, why, remedy)

    def stop_audit(self) -> None:
        """Stop watching the tasks, since no further epoch follows in this generation."""
        if self.auditor is not None:
            self.auditor.close()

    def explained(self, error: BaseException) -> BaseException:
        """Return an error of user code, perhaps with advice."""
        running = self._runner.running
        replica = None if running is None else self._all.get(running.task)
        if advice := advice_on(error, running, None if replica is None else replica.context):
            error.add_note(f"{advice}.")
        return error

    def parts(self, task: TaskId) -> list[Any]:
        """Return the state of a task as the parts of a snapshot (`Replica.parts`)."""
        replica = self._all[task]
        if replica.attributes is None and replica.has_only_arrays and not replica.framework._shared:
            return [*replica.arrays, replica.pending()]
        self._runner.caller = task
        parts = replica.parts()
        self._runner.caller = None
        self.has_objects |= not replica.has_only_arrays
        return parts

    def watched_bytes(self) -> int:
        """Return how many bytes each snapshot reads to see that they have not changed."""
        return sum(one.attributes.watched_bytes for one in self.primaries if one.attributes is not None)

    def candidates(self) -> str:
        """Return a sentence that names the largest attributes that a snapshot reads or stores, or an empty text."""
        return largest_attributes(self.primaries)

    def forget_calls(self, task: TaskId, calls_done: int) -> None:
        """Drop the calls numbered below `calls_done`, which another host has made, if this rank runs the task."""
        if task in self._all and self._all[task].context is not None:
            self._all[task].calls.forget(calls_done)
            self._note_if_done(self._all[task].calls)

    def note_calls(self) -> None:
        """Take note of the calls that are pending after a restore."""
        self._with_calls = {replica.calls for replica in self.primaries if replica.calls}
        self.has_calls = bool(self._with_calls)

    def note_write(self, is_of_epoch: bool) -> None:
        """Note that a task writes a file."""
        self.has_files = True
        self.epochs_write |= is_of_epoch

    def _note_if_done(self, calls: CommitCalls) -> None:
        if not calls:
            self._with_calls.discard(calls)
            self.has_calls = bool(self._with_calls)

    def awaiting_commit(self) -> list[TaskId]:
        """Return the tasks for which `committed` has something to do."""
        return [replica.id for replica in self.primaries if replica.overrides_committed or replica.calls]

    def committed(self, task: TaskId, start: Epoch, stop: Epoch, snapshots: RestoreSource) -> None:
        """Call ``committed`` of a task for the epochs from `start` up to, but not including, `stop`.

        In each epoch the task's `on_commit` calls are made first. Raises EpochAborted if the generation is over, or
        the job stops.
        """
        replica = self._all[task]
        if not replica.overrides_committed and not replica.calls:
            return
        if not has_effects(self._recording()):
            return
        self.shutdowns.callback = task, stop
        callbacks = self.callbacks
        try:
            for epoch in range(start if replica.overrides_committed else max(start, stop - 1), stop):
                callbacks.proceed()
                if replica.calls.is_due(epoch):
                    self._make_calls(replica, epoch, snapshots)
                if replica.overrides_committed:
                    self._call_committed(replica, epoch)
                    if task not in self.shutdowns.late:  # else a resume has to repeat the call that ends the job
                        callbacks.committed[task] = epoch + 1
        finally:
            callbacks.is_calling = False
        self.shutdowns.callback = None
        self._note_if_done(replica.calls)

    def _call_committed(self, replica: Replica, epoch: Epoch) -> None:
        if (watcher := replica.calls.watcher) is not None:
            watcher.begin(epoch, is_committed=True)
        try:
            self._call(replica, partial(replica.task.committed, epoch))
        finally:
            if watcher is not None:
                watcher.end()

    def _make_calls(self, replica: Replica, epoch: Epoch, snapshots: RestoreSource) -> None:
        """Make the due `on_commit` calls with read-only protected arrays: a change would be lost after a failure."""
        arrays = [view.base for view in replica.arrays if isinstance(view.base, np.ndarray)]
        writeable = [array for array in arrays if array.flags.writeable]
        for array in writeable:
            array.flags.writeable = False
        try:
            self._call(replica, partial(replica.calls.make_all, epoch, partial(self._made, snapshots, replica.id)))
        finally:
            for array in writeable:
                array.flags.writeable = True

    def _made(self, snapshots: RestoreSource, task: TaskId, calls_done: int) -> None:
        if task in self.shutdowns.late:
            self.shutdowns.late[task].calls_done = calls_done
            self.callbacks.unfinished.pop(task, None)
        else:
            self.callbacks.calls[task] = calls_done
            self.callbacks.unfinished[task] = self._all[task].calls.done_within
            snapshots.note_calls(task, calls_done)
        self.callbacks.proceed()

    def make_last_calls(self, stop: Epoch) -> None:
        """Make the `on_commit` calls of the epochs below `stop`, in a job that has ended and cannot be resumed."""
        for replica in self.primaries:
            self._call(replica, partial(replica.calls.make_all, stop - 1, lambda calls_done: None))

    def exit(self, tasks: Iterable[TaskId]) -> dict[TaskId, object]:
        """Call ``exit`` of tasks, as the job is over. Return their results."""
        self.log.close()
        if self.auditor is not None:
            self.auditor.last_look()
        replicas = [self._all[task] for task in tasks]
        results = {
            one.id: self._call(one, self._definition.wrap(one.id, one.task).exit, draws=True) for one in replicas
        }
        for replica in replicas:  # only now, since `exit` may be what ends a thread
            replica.calls.settle(math.inf)
        if self.auditor is not None:
            self.auditor.report()
        self.stop_audit()
        return results

    def _call(self, replica: Replica, call: Callable[[], _Answer], *, draws: bool = False) -> _Answer:
        """Call user code between two epochs or after the last one, when it may not call `on_commit`.

        Unless the call `draws` from the stream of its task, it leaves that as it is: timing decides when it runs.
        """
        self._runner.caller = replica.id
        replica.calls.is_open = False
        self._set_context(replica, replica.framework._outside_epoch)
        try:
            stream = None if replica.attributes is None else replica.attributes.stream
            answer: _Answer = call() if stream is None else stream.call(call) if draws else stream.call_apart(call)
        finally:
            replica.calls.is_open = True
            self._set_context(replica, replica.context or replica.framework._outside_epoch)
        self._runner.caller = None
        return answer
