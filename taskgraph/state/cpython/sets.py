"""Save and restore the layout of a set's hash table, so that a restored set iterates in the same order.

The order of a set depends on its history of insertions and removals, so adding the same elements to a new set is not
enough. `taskgraph._native.state.sets` accesses the table directly. The wrappers here first check that this works on the
running Python.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from taskgraph.state.cpython.internal import Internal

with suppress(ImportError):  # the build omits this extension if it does not compile with a new Python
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
    """Return the positions of a set's elements in its hash table, encoded for `fill_set`."""
    SETS.require()
    return sets.layout_of(elements)


def fill_set(elements: set[Any] | frozenset[Any], values: list[Any], layout: bytes) -> None:
    """Put `values` into the empty set `elements`, at the positions that `layout_of` has recorded in `layout`."""
    SETS.require()
    sets.fill_set(elements, values, layout)
