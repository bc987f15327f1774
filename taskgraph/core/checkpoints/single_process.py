"""Writes checkpoints of a job in one process: copies its state at a boundary, and writes the copy in a thread.

Such a job has no snapshots in shared memory. So it keeps a recent copy, which it writes if an error ends the job, or if
the next boundary after a signal takes long (`protocol.stopping`).

With ``snapshots="disk"``, or if the process takes more memory than is left, it keeps no copy. It waits while the
thread writes its live state (`protocol.on_disk`).
"""

from __future__ import annotations

import logging
import signal
import threading
import time
from collections.abc import Callable, Mapping, Sized
from contextlib import closing
from dataclasses import replace
from functools import partial
from typing import NoReturn, TypeAlias

from greenlet import getcurrent

from taskgraph._native.commits.committer import Committer
from taskgraph.config import Config
from taskgraph.core.checkpoints.blocks import Memory
from taskgraph.core.checkpoints.catalog import CheckpointCatalog
from taskgraph.core.checkpoints.default_folder import DEFAULT_FOLDER, saves_work
from taskgraph.core.checkpoints.file import Head, describe, parts_of_file
from taskgraph.core.checkpoints.loan import Loan, borrowed
from taskgraph.core.checkpoints.private_copies import PrivateCopies
from taskgraph.core.checkpoints.schedule import END_S, JOIN_S, NOT_FINAL, POLL_S, CheckpointSchedule
from taskgraph.core.checkpoints.sharing import TaskFile, write_tasks
from taskgraph.core.checkpoints.stop_signals import PENDING_STOP, StopSignals
from taskgraph.core.checkpoints.task_files import CheckpointReader, record_callbacks
from taskgraph.core.protocol import messages as do
from taskgraph.core.protocol import stopping
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.ending import Ending, JobEnded
from taskgraph.core.protocol.inventory import NO_END, SnapshotId
from taskgraph.core.protocol.on_disk import longest_interval_s
from taskgraph.core.protocol.pacing import PREFERRED_S, Pace
from taskgraph.core.protocol.stopping import StopRequested
from taskgraph.core.replicas import Replicas
from taskgraph.core.snapshots.records import HEAD, STORED_TASKS
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.snapshots.snapshot_interface import NoSnapshots
from taskgraph.core.system.memory import available_memory, private_memory
from taskgraph.core.system.transport import Transport
from taskgraph.core.tasks.callbacks import CallbackProgress
from taskgraph.errors import CheckpointError
from taskgraph.ids import Epoch, TaskId

log = logging.getLogger(__name__)

Tasks: TypeAlias = "list[tuple[Head, list[Memory]]]"
"""The headers and contents of the files of all tasks."""


class SingleProcessCheckpoints(NoSnapshots):
    """The `SnapshotStore` of a job in one process. It keeps one copy of the state.

    Parameters
    ----------
    run
        The identity of the run.
    first
        The boundary at which the job starts.
    clock
        Returns seconds; monotonic.
    locate
        Says where the job is at a boundary.
    """

    def __init__(
        self,
        config: Config,
        run: str,
        catalog: CheckpointCatalog,
        first: Epoch,
        clock: Callable[[], float] = time.monotonic,
        locate: stopping.Locate = stopping.epoch_at,
    ) -> None:
        self._config = config
        self._run = run
        self._catalog = catalog
        self._first = first
        self._clock = clock
        self._reader = CheckpointReader(catalog.store, config.num_tasks, accepts_edits=config.resume == "changed")
        self._schedule = CheckpointSchedule(config, clock)
        self._schedule.begin()
        self._thread: threading.Thread | None = None
        self._progress_at, self._saved_at = 0.0, clock()
        self._last: tuple[Name, Tasks] | None = None
        self._to_mark: list[TaskId] | None = None
        """The tasks with callbacks, once the final state has been written from the live one."""
        self._locate = locate
        self._recent: tuple[Name, Tasks] | None = None
        self._copies = PrivateCopies()
        self._pace, self._copy_due = Pace(), 0.0
        self._calls_done: dict[TaskId, int] = {}
        self._boundary = first
        self._at_boundary = threading.Lock()
        self._closed = threading.Event()
        self._greenlet = getcurrent()
        self._signals = StopSignals(self._on_signal)
        self._callbacks = CallbackProgress()
        self._num_signals = 0
        self._stop: stopping.Stop | None = None
        self._amend: stopping.Amend = stopping.as_it_is
        self._prepare: list[Callable[[], None]] = []
        self._asked_for: Epoch | None = None
        self._watcher: threading.Thread | None = None
        self._forced: Ending | None = None
        """The ending of a job that does not wait for another checkpoint."""
        self._not_before = 0.0
        """Until this time, the epoch that is run for its record is not interrupted."""
        self._written: Name | None = None
        self._is_overdue = self._is_stuck = self._is_damaged = False
        self._committer: Committer | None = None
        self._is_on_disk = config.snapshots == "disk"
        self._is_short = False
        """Whether the job has finished too early in its script to be saved."""

    def open(self, callbacks: CallbackProgress, record_last: Callable[[Epoch], None] = lambda boundary: None) -> None:
        """Begin to handle signals, and obey one that the program's last job has left. See `Worker.record_last`."""
        self._callbacks, self._record_last = callbacks, record_last
        self._signals.open()
        if (request := PENDING_STOP.take()) is not None:
            self._num_signals += 1
            self._hear(request, self._signals.any_handled())

    # ---- the `Requests` of a program ----

    def amend_stops(self, amend: stopping.Amend) -> None:
        """See `Requests`."""
        self._amend = stopping.in_turn(self._amend, amend)

    def before_each(self, prepare: Callable[[], None]) -> None:
        """See `Requests`."""
        self._prepare.append(prepare)

    def ask(self, boundary: Epoch, *, goes_on: bool = False) -> None:
        """See `Requests`."""
        if not self._schedule.failures and self._wait():
            self._asked_for = boundary
            self._look_again_in(0.0)

    def has(self, boundary: Epoch) -> bool:
        """See `Requests`."""
        return self._catalog.has(boundary)

    def stop(self, why: str) -> None:
        """See `Requests`. Raises JobEnded."""
        self._end_with_recent(self._begin_stop(StopRequested(0, why)), why)

    # ---- stopping early ----

    def _end_with_recent(self, stop: stopping.Stop, why: str) -> NoReturn:
        with self._at_boundary:
            self._closed.set()
            newest = self._catalog.newest if self._write_recent() else None
        raise JobEnded(stop.ending(newest) if newest else stop.ending_without_checkpoint(why, self._catalog.newest))

    def _begin_stop(self, request: StopRequested) -> stopping.Stop:
        def amend(stopped: stopping.Stopped) -> stopping.Stopped:
            return self._amend(stopped)  # a signal may come before the program has set it

        return stopping.Stop(
            request, self._clock(), self._config.stop_timeout_s, self._locate, amend, self._config.needs
        )

    def _on_signal(self, number: signal.Signals, is_damaged: bool) -> None:
        """Request a checkpoint of the next boundary, and the end of the job.

        Raises
        ------
        JobEnded
            `_watch` has sent the signal, to interrupt the main thread.
        """
        if self._is_overdue and self._forced is not None:
            if not self._at_boundary.locked() and not self._closed.is_set():
                self._closed.set()
                if self._callbacks.is_calling:
                    log.warning(stopping.CALL_CUT_SHORT, 0)
                if getcurrent() is not self._greenlet:  # with `taskgraph.steps` the program runs beside the job
                    raise SystemExit(self._greenlet.throw(JobEnded(self._forced)))
                raise JobEnded(self._forced)
            return
        self._num_signals += 1
        self._is_damaged |= is_damaged
        self._hear(stopping.after_signal(0, number, self._num_signals, is_damaged=is_damaged), number)

    def _hear(self, request: StopRequested, number: signal.Signals | None) -> None:
        """Take in a request to stop. `number` is a signal that can interrupt the main thread."""
        self._schedule.due = 0.0
        self._look_again_in(0.0)
        DEFAULT_FOLDER.note_stop()
        if self._stop is None:
            self._stop = self._begin_stop(request)
            self._watcher = threading.Thread(target=self._watch, args=(self._stop, number), daemon=True)
            self._watcher.start()
        else:
            self._forced = self._stop.hear(request, self._clock(), self._catalog.newest) or self._forced

    def _watch(self, stop: stopping.Stop, number: signal.Signals | None) -> None:
        """Stop a job whose next boundary takes long."""
        while not self._closed.wait(stopping.PATIENCE_S):
            with self._at_boundary:
                if self._closed.is_set():
                    return
                self._forced = self._forced or self._ending_within_epoch(stop)
            if self._forced is not None and number is not None and self._clock() >= self._not_before:
                self._is_overdue = True
                signal.pthread_kill(threading.main_thread().ident or 0, number)

    def _ending_within_epoch(self, stop: stopping.Stop) -> Ending | None:
        """Write the recent copy. Return the ending of the job if it must not wait for its next boundary any more."""
        if stop.has_failed or self._is_short or self._last is not None or self._to_mark is not None:
            return None
        # Not each boundary has a copy. So the newest checkpoint, which has the recent one, stands for the last.
        if self._locate(self._boundary) is not None and not self._write_recent():
            return None
        newest = self._catalog.newest
        boundary = self._boundary if newest is None or self._locate(self._boundary) is None else newest.boundary
        order = stop.decide(boundary, newest, self._clock(), is_there=False)
        if order.news is not None:
            log.warning("%s", order.news)
        return order.ending

    @property
    def is_stopping(self) -> bool:
        """Whether the job is to stop at the next boundary. False while it waits after a failure of the store."""
        return self._stop is not None and self._clock() >= self._schedule.due

    def _ending(self, boundary: Epoch) -> Ending | None:
        """Return the ending of a job that was told to end and has a checkpoint of this boundary, or else None."""
        newest = self._catalog.newest
        if self._forced is not None or self._stop is None or newest is None or newest.boundary < boundary:
            return self._forced
        return self._stop.ending(newest)

    # ---- for the worker ----

    def restore_from_checkpoint(self, checkpoint: Name, replica: Replica) -> Epoch:
        """Restore a replica from a checkpoint. Return the epoch up to which ``committed`` had been called."""
        return self._reader.restore(checkpoint, replica)

    def committer(self, transport: Transport | None, queue: Sized) -> Committer | None:
        """Return an object that counts short epochs of a graph without `take`, if only the clock makes a copy due."""
        config = self._config
        if config.checkpoint_every == "auto" and not config.needs.saves_process and config.check is None:
            self._committer = super().committer(transport, queue)
            self._look_again_in(0.0)
        return self._committer

    def _look_again_in(self, seconds: float) -> None:
        if self._committer is not None:
            self._committer.limit(seconds)

    def take(self, order: do.TakeSnapshot, replicas: Replicas) -> None:
        """Copy the state if the job ends here, if a checkpoint is due, or if the last copy is old.

        Raises
        ------
        JobEnded
            The job was told to end, and has a checkpoint. What waits for the commit of this boundary, such as calls of
            `on_commit`, is part of the checkpoint, and left to the next run.
        """
        self._signals.note_epoch(order.boundary)
        if self._stop is not None and self._is_damaged:
            self._end_with_recent(self._stop, "")
        with self._at_boundary:
            self._boundary = order.boundary
            self._wait_before_stop()
            self._catalog.was_shut_down = any(one.exit_status != NO_END for one in order.snapshots)
            if self._ends(order) and not DEFAULT_FOLDER.keeps_final_state(self._config):
                self._recent, self._is_short = None, True
                return
            may_copy = order.boundary != self._first or self._ends(order)
            if may_copy and self._recent is None and self._config.snapshots == "auto" and not self._is_on_disk:
                self._is_on_disk = private_memory() > available_memory()  # a copy might not fit
            if self._is_on_disk:
                self._write_live(order, replicas)
                if self._ends(order):
                    return
            elif self._ends(order):  # `close` writes the copy, after `exit` may have changed the original
                self._recent = None
                self._last = self._copy_all(order, replicas, final=True)
                return
            elif order.boundary != self._first and not self._is_writing:
                self._keep(order, replicas)
            ending, is_orderly = self._ending(order.boundary), self._forced is None
            self._forced = ending or self._forced
            if (self._asked_for or 0) <= order.boundary:
                self._look_again_in(POLL_S if self._is_on_disk else min(self._copy_due - self._clock(), POLL_S))
            if self._stop is not None:  # a signal may have come just now
                self._look_again_in(0.0)
        if ending is not None:
            if is_orderly and self._num_signals < 2:
                self._not_before = self._clock() + PREFERRED_S
                self._record_last(order.boundary)
                self._wait()
            self._closed.set()
            raise JobEnded(ending)

    def keeps_records(self, boundary: Epoch) -> bool:
        """Return whether a checkpoint of a boundary is being written, or was."""
        return self._written is not None and self._written.boundary == boundary

    def keep_record(self, headed: bytes) -> None:
        """Add a record to its checkpoint, once that is complete."""
        (task, boundary, _), name, earlier = HEAD.unpack_from(headed), self._written, self._thread

        def add() -> None:
            if earlier is not None:
                earlier.join()
            if name is not None and name == self._catalog.newest:
                self._catalog.store.add_record(name, task, headed[HEAD.size :])

        if task < STORED_TASKS and self.keeps_records(boundary):
            self._start(add)

    def record_of(self, source: SnapshotId | tuple[TaskId, Name]) -> bytes | None:
        """Return the record of the epoch after a checkpoint of a task, if there is one."""
        return None if isinstance(source, SnapshotId) else self._catalog.store.record(source[1], source[0])

    @property
    def _is_writing(self) -> bool:
        return self._thread is not None and self._thread.is_alive()

    def _write_live(self, order: do.TakeSnapshot, replicas: Replicas) -> None:
        """Write the live state if a checkpoint is due or the job ends here, and wait for that."""
        name = Name(order.boundary, self._run, 0)
        if order.boundary == self._first and self._ends(order):  # an earlier run was stopped in ``exit``
            self._to_mark = [one.id for one in replicas.primaries if one.calls or one.overrides_committed]
        if order.boundary == self._first:
            return
        # The thread of the last checkpoint may not have ended yet. Only the final state waits for that.
        if not (self._wait() if self._ends(order) else not self._is_writing and self._is_due(name.boundary)):
            return
        # A loop that is restored at its end finishes by itself.
        exit_status = NO_END if self._config.needs.saves_process else max(one.exit_status for one in order.snapshots)
        views: dict[int, tuple[Memory, object]] = {}
        tasks = [
            self._file(name, replicas, one.task, called, borrowed(replicas.parts(one.task), views), final=False)
            for one, called in zip(order.snapshots, order.committed_called, strict=True)
        ]
        loan, self._written = Loan(name, {}, exit_status), name
        self._start(partial(self._write, name, tasks, loan))
        if not loan.wait(self._config.checkpoint_timeout_s, sum(sum(head.lengths) for head, _ in tasks)):
            log.warning(
                "NO CHECKPOINT of snapshot %s: %s does not respond. The job continues",
                name.boundary,
                self._catalog.store.url,
            )
        self._saved_at = self._clock()
        if self._ends(order) and self._catalog.newest == name:
            self._to_mark = [one.id for one in replicas.primaries if one.calls or one.overrides_committed]

    def _ends(self, order: do.TakeSnapshot) -> bool:
        """Return True if the job ends at this boundary."""
        return order.boundary == self._config.epochs or any(one.exit_status != NO_END for one in order.snapshots)

    def note_calls(self, task: TaskId, calls_done: int) -> None:
        """Note that calls of `on_commit` have been made, if the recent copy contains them."""
        if self._recent is not None and self._recent[0].boundary == self._boundary:
            self._calls_done[task] = calls_done

    def _keep(self, order: do.TakeSnapshot, replicas: Replicas) -> None:
        """Copy the state if that pays. Begin to write the copy if a checkpoint is due."""
        began, is_due = self._clock(), self._is_due(order.boundary)
        if not is_due and began < self._copy_due:
            return
        self._recent = None  # first, to give its memory back
        self._calls_done.clear()
        self._recent = self._copy_all(order, replicas, final=False)
        self._pace.note(self._clock() - began)
        self._copy_due = self._clock() + self._pace.due_s
        if is_due:
            self._written = self._recent[0]
            self._start(partial(self._write, *self._recent))
            self._wait_before_stop()

    def _write_recent(self) -> bool:
        """Write the recent copy, unless a checkpoint has it. Return False if it could not be written."""
        if not self._wait() or self._recent is None:
            return self._recent is None
        name, tasks = self._recent
        if not self._catalog.has(name.boundary):
            now = [(replace(head, made=self._calls_done.get(head.task, 0)), parts) for head, parts in tasks]
            self._start(partial(self._write, name, now))
        return self._wait() and self._catalog.has(name.boundary)

    def _start(self, write: Callable[[], None]) -> None:
        self._progress_at = self._clock()
        self._thread = threading.Thread(target=write, name="taskgraph-checkpoints", daemon=True)
        self._thread.start()

    def _wait_before_stop(self) -> None:
        """Wait for the thread if the job is to end. If the store does not answer, the job continues."""
        if self._stop is not None and self._forced is None and not self._is_stuck and not self._wait():
            self._is_stuck = self._stop.has_failed = True

    def _is_due(self, boundary: Epoch) -> bool:
        every = self._config.checkpoint_every
        if boundary == self._asked_for or self._schedule.is_last_call(boundary):
            return True
        limit_s = self._config.max_lost_s if self._is_on_disk and not self._schedule.failures else None
        if limit_s and self._clock() >= self._saved_at + longest_interval_s(limit_s, self._schedule.cost_s or 0.0):
            return True
        if every == "auto" or self._schedule.failures or self._stop is not None:
            return self._clock() >= self._schedule.due
        return boundary % every == 0

    def _copy_all(self, order: do.TakeSnapshot, replicas: Replicas, *, final: bool) -> tuple[Name, Tasks]:
        name = Name(order.boundary, self._run, 0)
        copies: dict[int, tuple[Memory, object]] = {}
        return name, [
            self._file(
                name,
                replicas,
                one.task,
                called,
                self._copies.of(one.task, replicas.parts(one.task), copies),
                final=final,
            )
            for one, called in zip(order.snapshots, order.committed_called, strict=True)
        ]

    def _file(
        self,
        name: Name,
        replicas: Replicas,
        task: TaskId,
        committed_called: Epoch,
        parts: list[Memory],
        *,
        final: bool,
    ) -> tuple[Head, list[Memory]]:
        kept, contents = parts_of_file(describe(replicas[task].state), parts, final=final)
        head = Head(
            job=self._config.name,
            num_tasks=self._config.num_tasks,
            task=task,
            boundary=name.boundary,
            run=name.run,
            generation=name.generation,
            delivered=name.boundary if final else committed_called,
            parts=kept,
            lengths=tuple(map(len, contents)),
            began=tuple(replicas[task].began.items()),
        )
        return head, contents

    def _write(self, name: Name, tasks: Tasks, loan: Loan | None = None) -> None:
        began = self._clock()
        try:
            self._write_files(name, tasks, loan=loan)
            self._catalog.prune(None)
        except CheckpointError as error:
            if self._stop is not None:
                self._stop.has_failed = True
            self._catalog.discard(name)
            ending = self._schedule.failed(name.boundary, error, self._catalog.newest, stops=self._stop is not None)
            self._forced = self._forced or ending
        else:
            self._schedule.completed(began)
            if self._stop is not None:  # the signal came during the write
                self._schedule.due = 0.0
        finally:
            if loan is not None:
                loan.give_back()

    def _write_files(self, name: Name, tasks: Tasks, *, final: bool = False, loan: Loan | None = None) -> None:
        for prepare in self._prepare:
            prepare()
        store = self._catalog.store
        base = None if self._catalog.newest == name else self._catalog.base(final=final)
        store.prepare(name)
        is_good = self._on_progress if loan is None else loan.is_good
        if not write_tasks(store, name, [TaskFile(head, parts, is_good) for head, parts in tasks], base):
            raise CheckpointError("the job has stopped waiting for it")
        sizes = store.sizes(name)
        history: Mapping[int, Epoch] = {0: self._first}
        exit_status = NO_END if loan is None else loan.exit_status
        self._catalog.complete(
            name, history, tuple(sizes[head.task] for head, _ in tasks), base=base, final=final, exit_status=exit_status
        )

    def _on_progress(self) -> bool:
        self._progress_at = self._clock()
        return True

    def _write_end(self) -> None:
        """Write the final state of the job, and record that the job has ended."""
        try:
            if self._last is not None:
                self._write_files(*self._last, final=True)
            elif self._to_mark is not None and (newest := self._catalog.newest) is not None:
                for task in self._to_mark:
                    self._catalog.store.mark_called(newest, task)
                self._catalog.make_final()
            else:
                raise CheckpointError(f"it could not be written to {self._catalog.store.url}")
            self._catalog.end(None)
        except CheckpointError as error:
            self._catalog.discard(self._last and self._last[0])
            log.warning(NOT_FINAL, error)

    def save_before_error(self) -> None:
        """Write the recent copy, because an error ends the job, and tell the user."""
        with self._at_boundary:
            self._closed.set()
            self._catalog.is_after_error = self._wait()  # a write that has begun is a regular one
            if self._recent is not None and saves_work(self._config) and self._write_recent():
                log.warning("%s", stopping.saved_before_error(self._recent[0], self._locate))

    def settle(self) -> None:
        """Record which callbacks a stopped job has run since its newest checkpoint was written."""
        if (newest := self._catalog.newest) is not None and not self._is_writing:
            self._start(partial(record_callbacks, self._catalog.store, newest, self._callbacks, self._prepare))

    def close(self, *, finished: bool) -> None:
        """Wait until the last checkpoint is written. If the job has finished, write its final state."""
        with self._at_boundary:
            self._closed.set()
        if self._watcher is not None:  # its signal must not find the default handler
            self._watcher.join(END_S)
        with closing(self._signals):
            if self._wait() and finished and not (self._catalog.is_over or self._is_short):
                self._start(self._write_end)
                self._wait()
        if finished and self._stop is not None:
            PENDING_STOP.leave(self._stop.request)

    def _wait(self) -> bool:
        """Wait for the thread while it makes progress. Return True if it has ended."""
        while self._thread is not None and self._thread.is_alive():
            if self._clock() - self._progress_at > END_S:
                log.warning("the checkpoint store %s did not respond at the end of the job", self._catalog.store.url)
                return False
            self._thread.join(JOIN_S)
        return True
