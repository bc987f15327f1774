"""The base class of tasks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

from taskgraph._native.tasks.task_contexts import ContextAttribute

if TYPE_CHECKING:
    from taskgraph.core.tasks.context import Context
    from taskgraph.core.tasks.framework import Framework
    from taskgraph.ids import Epoch


class Task(ABC):
    """A logical unit of work. Write a subclass; only `set_epoch` is required.

    taskgraph creates each task on the rank that runs it (its primary) and on the ranks that hold its backups. All
    methods are called on the main thread.

    Attributes
    ----------
    ctx : Context
        The context of this task, which `set_epoch` also gets as an argument. Outside of epochs, as in `init` and
        `exit`, it has only ``task_id``, ``num_tasks`` and ``shutdown``. A subclass may reuse the name.

    Examples
    --------
    >>> import taskgraph as tg
    >>> class Counter(tg.Task):
    ...     def init(self, framework):
    ...         self.count = 0
    ...
    ...     def set_epoch(self, ctx, epoch):
    ...         ctx.compose(self.increment)
    ...
    ...     def increment(self, ins, outs):
    ...         self.count += 1
    ...
    ...     def exit(self):
    ...         return self.count
    >>> job = tg.Job("counter", num_tasks=2, epochs=3)
    >>> job.set_task_builder(lambda task_id: Counter())
    >>> job.start()
    0
    >>> job.results[0]
    3
    """

    ctx: Any = ContextAttribute()
    _belongs_to_one_task = True

    def init(self, framework: Framework) -> None:
        """Set the task up before the first epoch. Whatever its attributes hold is its state, and survives failures.

        `init` is called on every rank that becomes a primary or backup of the task, and must build the same state on
        all of them. It may depend on the task id, but not on the rank or the time.
        """

    @abstractmethod
    def set_epoch(self, ctx: Context, epoch: Epoch) -> None:
        """Compose the processors and channels of this epoch. Called on the primary at the start of each epoch."""

    def exit(self) -> object:
        """Clean up, and return the result of the task for `Job.results`. Called on the primary after the last epoch."""
        return None

    def committed(self, epoch: Epoch) -> None:
        """Handle an epoch that can no longer be rolled back. Called on the primary.

        Called in order and without gaps, at least once for each epoch. The task may already have the state of a later
        epoch. Use `Context.on_commit` for work tied to one epoch, such as writing its result.
        """

    def became_primary(self) -> None:
        """React to a failover or a move. Called when this rank has become the primary, and the state is restored."""

    def became_backup(self) -> None:
        """React to becoming a backup. Called after `init` on a rank that becomes a backup while the job runs."""
