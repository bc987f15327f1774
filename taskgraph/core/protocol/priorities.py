"""Order the processors of a rank so that work which other ranks are waiting for runs first.

A processor that sends to another rank is a *goal*. Goals are ordered as their tasks composed them, and each is directly
preceded by the local processors that it depends on. As a result, a micro-batch passes through all pipeline stages of a
rank before the next one begins, and the tasks at the edge of a rank's block send their halos before the inner tasks
compute.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeAlias

from taskgraph.data_classes import NamedTuple

Place: TypeAlias = tuple[int, int]
"""Identifies a processor: the index of its task on the rank, and its own index in the task's order of composition."""


class Links(NamedTuple):
    """The keys of the in and out channels of a processor, and whether it sends to another rank."""

    ins: Sequence[int]
    outs: Sequence[int]
    is_goal: bool


def by_priority(tasks: Sequence[Sequence[Links]]) -> list[Place]:
    """Return all processors of a rank, the most urgent first.

    Unless there is a cycle, each processor comes after its dependencies: the local senders of its inputs, and the
    previous processor of its task.
    """
    places = sorted(
        ((task, index) for task, processors in enumerate(tasks) for index in range(len(processors))),
        key=lambda place: (not tasks[place[0]][place[1]].is_goal, place[1], place[0]),
    )
    senders = {key: (task, index) for task, index in places for key in tasks[task][index].outs}
    order: dict[Place, None] = {}
    entered: set[Place] = set()
    stack = places[::-1]
    while stack:
        task, index = place = stack[-1]
        if place in entered:
            order.setdefault(stack.pop())
            continue
        entered.add(place)
        needed = [senders[key] for key in reversed(tasks[task][index].ins) if key in senders]
        if index > 0:
            needed.append((task, index - 1))
        stack += [one for one in needed if one not in entered]
    return list(order)
