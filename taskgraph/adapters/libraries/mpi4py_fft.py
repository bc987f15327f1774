"""mpi4py-fft, for `taskgraph.steps`: plans and pencils are made again. A `DistArray` is a part of a whole.

Tested with 2.0.
"""

from __future__ import annotations

from typing import Any

import numpy as np

from taskgraph.adapters import declare, within
from taskgraph.adapters.arrays import Shard, declare_shard


def _shard(array: Any) -> Shard | None:
    """Return the place of an array in its pencil. The axes of its components come first."""
    pencil = getattr(array, "_p0", None)
    if pencil is None or array.ndim < len(pencil.shape):
        return None
    components = array.shape[: array.ndim - len(pencil.shape)]
    places = zip((*[0] * len(components), *pencil.substart), (*components, *pencil.subshape), strict=True)
    indices = [[(int(start), int(start + length), 1)] for start, length in places]
    return Shard(array, (*components, *map(int, pencil.shape)), indices, ())


declare_shard("mpi4py_fft.distarray.DistArray", _shard)
declare(lambda cls: within("mpi4py_fft")(cls) and not issubclass(cls, np.ndarray), handle=True)
