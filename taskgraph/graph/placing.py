"""The user's say in where the tasks of a graph run: their weights, and a function that places them."""

from __future__ import annotations

import math
import operator
from collections.abc import Callable, Iterable, Mapping, Set
from typing import SupportsFloat, TypeAlias

from taskgraph.core.protocol.placement import Placed
from taskgraph.core.protocol.weights import by_weight, coarse
from taskgraph.errors import UsageError
from taskgraph.ids import Rank, TaskId

Weights: TypeAlias = Iterable[SupportsFloat] | Callable[[TaskId], SupportsFloat]
Place: TypeAlias = Callable[[TaskId, int], Rank]


class Placing:
    """Places the tasks of a new job, and of a relaunched one. `taskgraph.Job` has the parameters.

    Raises
    ------
    UsageError
        The weights are not one number for each task, or `place` cannot be called.
    """

    def __init__(self, num_tasks: int, weights: Weights | None, place: Place | None) -> None:
        if place is not None and not callable(place):
            raise UsageError(f"place={place!r} is not callable: pass a function of the task id and the number of ranks")
        self._place = place
        self._weights = [1.0] * num_tasks if weights is None else _numbers(weights, num_tasks)

    def __call__(self, workers: int) -> Placed:
        """Place the tasks on `workers` ranks. Raises UsageError if `place` names a rank beyond these."""
        if self._place is None:
            primaries = by_weight(self._weights, workers)
        else:
            tasks = range(len(self._weights))
            primaries = tuple(_rank(self._place(task, workers), task, workers) for task in tasks)
        return Placed(primaries, coarse(self._weights, workers))


def _numbers(weights: Weights, num_tasks: int) -> list[float]:
    if callable(weights):
        given = [weights(task) for task in range(num_tasks)]
    elif isinstance(weights, Mapping | Set | str | bytes) or not isinstance(weights, Iterable):
        raise UsageError(f"weights={weights!r:.80} is neither a sequence of numbers nor a function of the task id")
    else:
        given = list(weights)
    if len(given) != num_tasks:
        raise UsageError(f"weights has {len(given)} numbers for num_tasks={num_tasks}: pass one for each task")
    numbers = [_weight(weight, task) for task, weight in enumerate(given)]
    if not (heaviest := max(numbers)):
        raise UsageError("all weights are 0: at least one must be positive")
    return [number / heaviest for number in numbers]


def _weight(weight: SupportsFloat, task: TaskId) -> float:
    try:
        number = math.nan if isinstance(weight, str | bytes) else float(weight)
    except (TypeError, ValueError, OverflowError):
        number = math.nan
    if not 0 <= number < math.inf:
        raise UsageError(f"the weight of task {task} is {weight!r:.80}: it must be a finite number of at least 0")
    return number


def _rank(answer: Rank, task: TaskId, workers: int) -> Rank:
    try:
        rank = operator.index(answer)
    except TypeError:
        rank = -1
    if not 0 <= rank < workers:
        raise UsageError(
            f"place({task}, {workers}) returned {answer!r:.80}: it must return a rank from 0 to {workers - 1}"
        )
    return rank
