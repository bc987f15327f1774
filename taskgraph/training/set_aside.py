"""Keep a copy of state that will probably never be read, outside the private memory of the process."""

from __future__ import annotations

import contextlib
import mmap
import shutil
import tempfile
from collections.abc import Sequence
from itertools import accumulate, pairwise
from typing import Any

from taskgraph import thresholds
from taskgraph.core.replicas import copy_of_part
from taskgraph.core.snapshots.packs import as_piece
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.framework import Stored, size_of_part

_MOST_OF_DISK = 1 / 16
"""The share of the free space that a copy may take. The other ranks of the host need as much."""


def set_aside(parts: Sequence[Any]) -> Sequence[Stored]:
    """Return a copy of the parts of a snapshot. A large one lies in an unnamed temporary file, if there is room."""
    ends = list(accumulate(map(size_of_part, parts), initial=0))
    with contextlib.suppress(OSError):
        if thresholds.LARGE_STATE < ends[-1] < _MOST_OF_DISK * shutil.disk_usage(tempfile.gettempdir()).free:
            memory = _in_file(parts)
            return [memory[start:stop] for start, stop in pairwise(ends)]
    return list(map(copy_of_part, parts))


def _in_file(parts: Sequence[Any]) -> memoryview:
    with tempfile.TemporaryFile() as file:
        for piece in map(as_piece, parts):
            file.write((piece.copy() if isinstance(piece, DeviceMemory) else piece).data)
        file.flush()
        return memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
