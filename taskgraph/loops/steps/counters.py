"""How messages say where a program is: ``step 4`` in a single loop, and ``epoch 1, batch 4`` in nested ones."""

from __future__ import annotations

from collections.abc import Sequence

from taskgraph._native.messaging.steps import Count
from taskgraph.data_classes import dataclass

STEP = "step"
_LONGEST_NAME = 40


@dataclass(frozen=True, slots=True)
class Counter:
    """The steps of a loop, as its program counts them.

    Attributes
    ----------
    count
        How far the loop is.
    name
        What the program calls a step.
    start, increment
        Those of the `range` that the loop iterates over, so that a message has the value of the loop's variable.
    """

    count: Count
    name: str = STEP
    start: int = 0
    increment: int = 1


def counter_of(count: Count, variables: Sequence[str], source: object) -> Counter:
    """Return the counter of a loop that assigns each item of a source to these variables."""
    if isinstance(source, enumerate):
        variables = variables[1:]
    name = variables[0] if len(variables) == 1 and not variables[0].startswith("_") else STEP
    numbers = source if isinstance(source, range) else range(0)
    return Counter(count, name[:_LONGEST_NAME], numbers.start, numbers.step)


def names_of(counters: Sequence[Counter]) -> list[str]:
    """Return what nested loops call their steps, the outermost first. A name that an outer loop has gets a prefix."""
    names: list[str] = []
    for counter in counters:
        names.append(f"inner {counter.name}" if counter.name in names else counter.name)
    return names


def in_nested_loops(counters: Sequence[Counter], *, steps_ago: int = 0, names_end: bool = True) -> str:
    """Return the position of nested loops, now or `steps_ago` steps of the innermost one ago.

    With `names_end`, a loop that has made all its steps has no number.
    """
    parts = []
    for counter, name in zip(counters, names_of(counters), strict=True):
        step = counter.count.step - (steps_ago if counter is counters[-1] else 0)
        is_over = names_end and step == counter.count.steps
        parts.append(f"after the last {name}" if is_over else f"{name} {counter.start + step * counter.increment}")
    return ", ".join(parts)
