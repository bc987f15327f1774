"""`Task.ctx`: how a task finds its own context.

The contexts are kept in a table, and not among the attributes of the task. Those belong to the program, which may use
the name ``ctx`` for something else, and the checks for unprotected state look at all of them.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NoReturn
from weakref import WeakValueDictionary

from taskgraph.errors import UsageError
from taskgraph.ids import TaskId

_contexts: WeakValueDictionary[int, Any] = WeakValueDictionary()
"""By the ``id`` of the task, which need not be hashable."""


def set_context(task: object, context: object) -> None:
    """Let ``task.ctx`` return `context`, for as long as the caller keeps that alive."""
    _contexts[id(task)] = context


class ContextAttribute:
    """The descriptor of `Task.ctx`. It has no ``__set__``, so an attribute that the program assigns hides it."""

    def __get__(self, task: object, cls: type) -> Any:
        try:
            return _contexts[id(task)]
        except KeyError:  # also for the class itself, or a data class would take this for the default of its field
            message = f"{cls.__name__!r} object has no attribute 'ctx' before its method init is called"
            raise AttributeError(message, name="ctx", obj=task) from None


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
