"""Connect one copy of the user's function to the engine, which expects a task with epochs and saved state.

An epoch lasts from one boundary to the next, and may cover any number of loop steps. At a boundary, `LoopTask` gives
the engine the task's state as a list of buffers. To load a snapshot, it discards the running function and prepares a
restart.
"""

from __future__ import annotations

import gc
import time
from collections.abc import Sequence

import numpy as np

from taskgraph import thresholds
from taskgraph.config import Config
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.framework import Framework, SavedParts, Stored
from taskgraph.core.tasks.task import Task
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId
from taskgraph.loops.resume.task_state import from_snapshot, to_snapshot
from taskgraph.loops.run.program import Program
from taskgraph.loops.run.quiescence import Quiescence
from taskgraph.loops.run.runner import Runner
from taskgraph.loops.run.scheduler import Scheduler
from taskgraph.loops.run.trail import Trail
from taskgraph.state.objects.packed import Large, Places

MOST_POSITIONS = 1000
"""For how many boundaries a task remembers its step. The job passes more boundaries while a checkpoint is written."""


class LoopTask(Runner, Task):
    """Saves and loads one copy of the user's function. The parameters are those of `Runner`.

    Attributes
    ----------
    positions
        For each recent boundary, a description of the step that follows it, for use in messages.
    """

    def __init__(self, task_id: TaskId, program: Program, config: Config) -> None:
        super().__init__(task_id, program, config)
        self._rehearses, self._is_timed = bool(config.rehearse), config.check is None
        self._places = Places()
        self.positions: dict[Epoch, str] = {}
        self._epoch: Epoch = -1

    @property
    def has_looped(self) -> bool:
        """Whether this task has begun a loop over ``comm.steps``, or may have: a restored one need not show that."""
        return self._replay.num_loops > 0 or self._epoch > 0 or self._replay.then.has_returned

    @property
    def is_replaying(self) -> bool:
        """Whether the function has restarted from a snapshot, and has not reached the saved step yet."""
        return not self._replay.is_live

    @property
    def scheduler(self) -> Scheduler | None:
        """The scheduler of this rank, once the task has run here."""
        return vars(self).get("_scheduler")

    def init(self, framework: Framework) -> None:
        """Register the functions that save and load the task's state."""
        self._num_tasks = framework.num_tasks
        framework._parts = self._parts = SavedParts(self._save, self._load, self._expect)

    def set_epoch(self, ctx: Context, epoch: Epoch) -> None:
        """Join the next epoch. The last task of each rank composes one processor, which runs all tasks of the rank."""
        if epoch and self._rehearses:
            on_host = (part.copy() if isinstance(part, DeviceMemory) else part for part in self._save())
            parts = [bytearray(part.tobytes("A") if isinstance(part, np.ndarray) else part) for part in on_host]
            self._load(parts, False)
        self._ctx, self._epoch = ctx, epoch
        if self.waits_for_boundary and self._record is None and ctx._messenger.records.has_use(epoch):
            ctx._messenger.records.expect(self.id, epoch)
            self.begin_record(epoch)
        self._note_position(epoch)
        self._scheduler = ctx._messenger.shared(Scheduler)
        self._scheduler.is_always_due, self._scheduler.is_timed = self._rehearses, self._is_timed
        self._scheduler.interrupt = self._program.interrupt
        self._scheduler.limit_loss(self._config)
        self._scheduler.join(self, epoch)
        if self.id in ctx._messenger.last_tasks:
            ctx.compose(self._run_rank)

    def _note_position(self, boundary: Epoch) -> None:
        self.positions[boundary] = "" if self.thread.is_done else str(self.count)
        if len(self.positions) > MOST_POSITIONS:
            del self.positions[next(iter(self.positions))]

    def _run_rank(self, ins: object, outs: object) -> None:
        if self._scheduler.run() is Quiescence.END:
            self._ctx.shutdown()

    def steps_of_rank(self) -> int:
        """Return a number that changes whenever a task of the rank begins a step."""
        return sum(task.mailbox.steps for task in self._scheduler.tasks)

    def describe_rank(self, running: TaskId | None) -> str:
        """Describe the stack of the running task, or else say in one line what the rank's tasks are waiting for."""
        tasks = [task for task in self._scheduler.tasks if not task.thread.is_done]
        for task in tasks:
            if task.id == running and task.mailbox.has_news:
                return f"task {task.id} {task.computes()}"
        waiting = [f"task {task.id} {task.waits_for()}" for task in tasks if not task.mailbox.has_news]
        more = f"; {len(waiting) - 1} more of its tasks are waiting" if len(waiting) > 1 else ""
        return waiting[0] + more if waiting else "its tasks are waiting for other ranks"

    def _save(self) -> list[Large]:
        if not self.thread.ident and not self.thread.is_done:  # the function has not started again yet
            return to_snapshot(self._replay.then, self._places)
        self._note_position(self._epoch + 1)
        if self.thread.is_done:
            self._replay.trail = Trail((), ())  # a function that has returned is never replayed
        steps, next_step = self._replay.trail.steps, None
        if steps is not None:
            assert self._taken is not None
            next_step = steps.mark(self._taken, self.random)
            if self._replay.trail.is_recorded:
                self._replay.trail.set_mark(next_step.frozen())
        now = self._state(next_step, self._replay.trail.marks)._replace(
            has_returned=self.thread.is_done,
            result=self.result if self._keeps_result else None,
            at_end=self._at_end if self.thread.is_done else None,
        )
        return to_snapshot(now, self._places)

    def _expect(self, nbytes: int) -> None:
        # Check the memory only if no function has run here. Otherwise the process still holds the old variables, which
        # it is about to free.
        if not self._program.num_runs:
            self._parts.memory.claim_to_resume(nbytes, has_variables=False)

    def _load(self, parts: Sequence[Stored], from_file: bool) -> None:
        self._program.restarted = self._program.restarted or time.time_ns()
        for steps in self._replay.trail.all_steps:
            self._program.lost = self._program.lost or steps.change_outside()
        if self._program.lost is not None:
            raise UsageError(f"a task cannot run again in this process after a failure: {self._program.lost}")
        then = from_snapshot(parts)
        if from_file:
            provenance = self._program.provenance
            edit = then.edit if provenance is None else provenance.edit_of(self.id, then.time)
            is_extended = edit is not None and edit.is_extended
            then = ((is_extended and then.at_end) or then)._replace(is_from_file=True, edit=edit)
        self.switch_globals()  # the handlers that are removed below must be this task's
        for one in self._program.settings:
            one.restore()
        has_run = bool(self.thread.ident)
        self.close()
        self._start_again(then)
        if (
            has_run and then.nbytes > thresholds.LARGE_STATE
        ):  # the traceback of the exception that ended the old function keeps its variables alive in a cycle
            gc.collect()

    def became_primary(self) -> None:
        """Note that this process has taken the task over from another one."""
        self._logs.is_successor = True
