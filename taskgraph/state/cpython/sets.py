"""Read and restore the layout of sets, if this Python has the layout that `taskgraph._native.state.sets` knows."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from taskgraph.state.cpython.internal import Internal

with suppress(ImportError):  # the build leaves it out if a new Python does not compile it
    from taskgraph._native.state import sets


def _keeps_order() -> bool:
    from taskgraph._native.state.sets import fill_set, layout_of

    original, copy = set(range(0, 320, 8)), set[int]()
    original -= {8, 64}
    original.pop()
    fill_set(copy, list(original), layout_of(original))
    for one in original, copy:
        one.add(1024)
    return copy == original and list(copy) == list(original) and copy.pop() == original.pop()


SETS = Internal("keep the order of a set", "use a dictionary or a list", _keeps_order)


def layout_of(elements: set[Any] | frozenset[Any]) -> bytes:
    """Return where the elements of a set lie, for `fill_set`."""
    SETS.require()
    return sets.layout_of(elements)


def fill_set(elements: set[Any] | frozenset[Any], values: list[Any], layout: bytes) -> None:
    """Put values into an empty set, as they lay in the set that `layout_of` has seen."""
    SETS.require()
    sets.fill_set(elements, values, layout)
