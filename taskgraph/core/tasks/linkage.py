"""Linkages: the neighbors of a task in an epoch. A `Context` asks them, and a topology is a set of them."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable, Sequence
from typing import TypeAlias

from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId

Linkage: TypeAlias = Callable[[TaskId, int, Epoch], Sequence[TaskId]]
"""Called with ``(task_id, num_tasks, epoch)``; returns the ids of the task's neighbors."""


class Static:
    """A linkage that is the same in every epoch.

    Parameters
    ----------
    num_tasks
        The number of tasks of the job.
    neighbors
        Called with a task id, at most once for each; returns the ids of its neighbors.
    """

    __slots__ = ("_known", "_neighbors", "_num_tasks")

    def __init__(self, num_tasks: int, neighbors: Callable[[TaskId], Iterable[TaskId]]) -> None:
        self._num_tasks = num_tasks
        self._neighbors = neighbors
        # Filled on demand: a rank needs only its own few tasks, and all of `Full` would be num_tasks squared ids.
        self._known: dict[TaskId, tuple[TaskId, ...]] = {}

    def __call__(self, task_id: TaskId, num_tasks: int, epoch: Epoch) -> tuple[TaskId, ...]:
        """Return the neighbors of a task. Raise UsageError if `num_tasks` differs, or `task_id` is out of range."""
        if num_tasks != self._num_tasks:
            raise UsageError(f"num_tasks={num_tasks}: this linkage was created for {self._num_tasks} tasks")
        known = self._known.get(task_id)
        if known is None:
            if not 0 <= task_id < num_tasks:
                raise UsageError(f"task_id={task_id} is out of range: the tasks are 0 to {num_tasks - 1}")
            known = self._known[task_id] = tuple(map(operator.index, self._neighbors(task_id)))
        return known
