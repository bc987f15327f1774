"""Tell whether items that were drawn again, on the way to a saved step, end with the same one as the first time."""

from __future__ import annotations

import itertools
from collections.abc import Mapping

import numpy as np

from taskgraph.resume.clocks import is_reading
from taskgraph.state.digest import checksum, checksum_of_data
from taskgraph.state.kinds import is_data, size_of_data

_MOST_PARTS, _MOST_BYTES = 64, 1 << 20


def checksum_of_item(item: object) -> int:
    """Return a checksum of the numbers, strings and short arrays in an item. It reads only the first of many."""
    try:
        return checksum(_parts_of(item))
    except Exception:  # as from a mapping that loads its values on demand. Such an item is not compared
        return 0


def _parts_of(item: object) -> list[object]:
    todo, parts = [item], list[object]()
    while todo and len(parts) < _MOST_PARTS:
        value = todo.pop()
        if isinstance(value, list | tuple | Mapping):
            parts.append(len(value))
            todo += itertools.islice(value.values() if isinstance(value, Mapping) else value, _MOST_PARTS)
        elif isinstance(value, int | float | str | np.number):
            parts.append(None if is_reading(value) else value)
        elif (
            is_data(value) and size_of_data(value) <= _MOST_BYTES and getattr(value, "dtype", None) != np.dtype(object)
        ):
            parts.append(checksum_of_data(value))
    return parts
