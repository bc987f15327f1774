"""What `Task.ctx` is when a task has no `Context`. `taskgraph._native.tasks.task_contexts` has the attribute itself."""

from __future__ import annotations

from collections.abc import Callable
from typing import NoReturn

from taskgraph.errors import UsageError
from taskgraph.ids import TaskId


class OutsideEpoch:
    """What `Task.ctx` is while no epoch runs, as in ``init`` and ``exit``.

    A process that takes a task over may have run none of its epochs, so anything that belongs to an epoch is refused.
    """

    def __init__(self, task_id: TaskId, num_tasks: int, shutdown: Callable[[int], None]) -> None:
        self.task_id = task_id
        self.num_tasks = num_tasks
        self._shutdown = shutdown

    def shutdown(self, status: int = 0) -> None:
        """Do the same as `Context.shutdown`."""
        self._shutdown(status)

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise UsageError(
            f"task {self.task_id} uses self.ctx.{name} outside an epoch, where self.ctx has only task_id, num_tasks "
            "and shutdown: use it in set_epoch or in a processor, and pass values to on_commit as arguments"
        )


class AmbiguousContext:
    """What `Task.ctx` is if the builder has returned one object for several tasks."""

    def __getattr__(self, name: str) -> NoReturn:
        if name.startswith("_"):
            raise AttributeError(name)
        raise UsageError(
            f"self.ctx.{name} is ambiguous, because the task builder returned the same object for several tasks: it "
            "must create a new task in each call"
        )


AMBIGUOUS = AmbiguousContext()
