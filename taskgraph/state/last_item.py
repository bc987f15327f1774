"""Tell whether items that were drawn again, on the way to a saved step, end with the same one as the first time."""

from __future__ import annotations

import itertools
import os
from collections.abc import Mapping

import numpy as np

from taskgraph.state.clocks import is_reading
from taskgraph.state.digest import checksum, checksum_of_data
from taskgraph.state.kinds import is_data, size_of_data

_MOST_PARTS, _MOST_BYTES = 64, 1 << 20


def checksum_of_item(item: object) -> int:
    """Return a checksum of the numbers, strings and short arrays in an item. It reads only the first of many."""
    return checksum_with_paths(item) % (1 << 64)


def checksum_with_paths(item: object) -> int:
    """Return `checksum_of_item`, and above its 64 bits a checksum of the item's paths, if it has any."""
    paths: list[object] = []
    try:
        return checksum(_parts_of(item, paths)) | (checksum(paths) << 64 if paths else 0)
    except Exception:  # as from a mapping that loads its values on demand. Such an item is not compared
        return 0


def is_same_item(saved: int, now: int) -> bool:
    """Compare two results of `checksum_with_paths`. Earlier releases have saved none of paths."""
    return saved in (now, now % (1 << 64))


def _parts_of(item: object, paths: list[object]) -> list[object]:
    todo, parts = [item], list[object]()
    while todo and len(parts) < _MOST_PARTS:
        value = todo.pop()
        if isinstance(value, list | tuple | Mapping):
            parts.append(len(value))
            todo += itertools.islice(value.values() if isinstance(value, Mapping) else value, _MOST_PARTS)
        elif isinstance(value, int | float | str | np.number):
            parts.append(None if is_reading(value) else value)
        elif isinstance(value, os.PathLike):
            paths.append(os.fspath(value))
        elif (
            is_data(value) and size_of_data(value) <= _MOST_BYTES and getattr(value, "dtype", None) != np.dtype(object)
        ):
            parts.append(checksum_of_data(value))
    return parts
