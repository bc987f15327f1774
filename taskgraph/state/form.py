"""Compute a checksum of the form of a variable: of all that a loop usually does not change.

These are the shapes of arrays, the lengths of containers, and the integers and the text among attributes. The data of
arrays and other numbers do not count: they may come from `np.empty` or from a clock.
"""

from __future__ import annotations

import collections

import numpy as np

from taskgraph.state.attributes import attributes_of
from taskgraph.state.digest import checksum
from taskgraph.state.kinds import OBJECT
from taskgraph.state.walk import reach

_PLAIN = (int, str, bytes, type(None))


def form_of(value: object, leave_out: tuple[type, ...]) -> int:
    """Return the checksum, without objects of the types in `leave_out`."""
    found: list[object] = [value] if isinstance(value, _PLAIN) else []
    for path, one, kind in reach({"": value}, leave_out):
        if isinstance(one, np.ndarray):
            found.append((path, one.shape, one.dtype.str))
        elif isinstance(one, list | dict | set | bytearray | collections.deque):
            found.append((path, len(one)))
        named = one if isinstance(one, dict) else attributes_of(one) if kind is OBJECT else {}
        found += [(path, name, part) for name, part in named.items() if type(name) is str and isinstance(part, _PLAIN)]
    return checksum(found)
