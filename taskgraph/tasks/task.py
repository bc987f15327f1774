"""The base class of tasks."""

from __future__ import annotations

from abc import ABC, abstractmethod
from typing import TYPE_CHECKING, Any

from taskgraph.tasks.own_context import ContextAttribute

if TYPE_CHECKING:
    from taskgraph.ids import Epoch
    from taskgraph.tasks.context import Context
    from taskgraph.tasks.framework import Framework


class Task(ABC):
    """A logical unit of work. Write a subclass; only `set_epoch` is required.

    The framework creates a task on its primary rank and on the ranks of its backups, and calls these methods there, on
    the main thread of the rank.

    Attributes
    ----------
    ctx : Context
        The context of this task, which `set_epoch` also gets as an argument. Outside of epochs, as in `init` and
        `exit`, it has only ``task_id``, ``num_tasks`` and ``shutdown``. A task may use the name for something else.
    """

    ctx: Any = ContextAttribute()

    def init(self, framework: Framework) -> None:
        """Set the task up before the first epoch. Protect state that must survive failures with `framework.protect`.

        `init` is called on each rank that becomes a replica of the task, and must have the same result on all of them.
        It may depend on the task id, but not on the rank or on time.
        """

    @abstractmethod
    def set_epoch(self, ctx: Context, epoch: Epoch) -> None:
        """Compose the processors and channels of this epoch. Called on the primary at the start of each epoch."""

    def exit(self) -> object:
        """Clean up, and return the result of the task for `Job.results`. Called on the primary after the last epoch.

        This rank may not have run any epoch of the task, so use only protected state and what `init` has set.
        """
        return None

    def committed(self, epoch: Epoch) -> None:
        """React to a commit: `epoch` will not run again. Called on the primary.

        Called in order and without gaps, at least once for each epoch. The task may already have the state of a later
        epoch. Use `Context.on_commit` for things that belong to one epoch, such as writing its result.
        """

    def became_primary(self) -> None:
        """React to a failover or a move. Called when this rank has become the primary, and the state is restored."""

    def became_backup(self) -> None:
        """React to becoming a backup. Called after `init` on a rank that becomes a backup while the job runs."""
