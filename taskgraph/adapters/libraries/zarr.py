"""zarr: a graph must not accumulate into its arrays, which a failure does not roll back.

Tested with 3.1.
"""

from __future__ import annotations

from typing import Any

from taskgraph.adapters import arrays, imported


def _is_on_disk(value: Any) -> bool:
    zarr = imported("zarr")
    if not issubclass(type(value), zarr.Array | zarr.Group):
        return False
    return not (value.read_only or isinstance(value.store, zarr.storage.MemoryStore))


arrays.register_arrays(on_disk=_is_on_disk)
