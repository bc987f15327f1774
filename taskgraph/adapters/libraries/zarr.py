"""zarr: a graph must not accumulate into its arrays, which a failure does not roll back.

Tested with 3.1.
"""

from __future__ import annotations

import os
from typing import Any

from taskgraph.adapters import arrays, before_calls, imported


def _is_on_disk(value: Any) -> bool:
    zarr = imported("zarr")
    if not issubclass(type(value), zarr.Array | zarr.Group):
        return False
    return not (value.read_only or isinstance(value.store, zarr.storage.MemoryStore))


def _place_of(array: Any) -> tuple[str, str] | None:
    root = getattr(array.store, "root", None)
    return (os.path.abspath(root), array.path) if root is not None and _is_on_disk(array) else None


def _resizes(array: Any, new_shape: Any) -> None:
    arrays.note_resize(_place_of(array), array.shape, new_shape)


arrays.watch_items("zarr.Array", _place_of, _is_on_disk)
before_calls("zarr.Array.resize", _resizes)
before_calls("zarr.Array.append", lambda array, *_, **__: arrays.note_append(_place_of(array)))
arrays.register_arrays(on_disk=_is_on_disk)
