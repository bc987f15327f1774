"""Copy the state of a job in one process. A large array that has not changed keeps its previous copy."""

from __future__ import annotations

from functools import cached_property
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.checkpoints.blocks import BLOCK, Memory
from taskgraph.core.checkpoints.file import memory_of
from taskgraph.core.protocol.shared_pieces import Digest
from taskgraph.core.snapshots.packs import as_piece, digest_of, may_equal
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.ids import TaskId


class _Copy:
    """The bytes of an array. They are never overwritten, since a thread may be writing them to a checkpoint."""

    def __init__(self, array: NDArray[Any] | DeviceMemory) -> None:
        self.memory = memory_of(array.copy(order="K"))

    @cached_property
    def _digest(self) -> Digest:
        return digest_of(self.memory)

    def equals(self, array: NDArray[Any] | DeviceMemory) -> bool:
        piece = as_piece(array)
        return may_equal(piece, np.frombuffer(self.memory, np.uint8)) and digest_of(piece) == self._digest


class PrivateCopies:
    """The newest copies of the large parts of all tasks."""

    def __init__(self) -> None:
        self._large: dict[TaskId, dict[int, _Copy]] = {}

    def of(self, task: TaskId, parts: list[Any], copied: dict[int, tuple[Memory, object]]) -> list[Memory]:
        """Return the parts of a task's snapshot, with copies in place of the arrays.

        `copied` collects the copies of one boundary and their originals, by id: tasks have the very same parts of
        replicated state.
        """
        before = self._large.get(task, {})
        self._large[task] = {}
        for at, part in enumerate(parts):
            if isinstance(part, np.ndarray | DeviceMemory) and id(part) not in copied:
                if at in before and not before[at].equals(part):
                    del before[at]  # first, to give its memory back
                copy = before.get(at) or _Copy(part)
                copied[id(part)] = copy.memory, part
                if part.nbytes >= BLOCK:
                    self._large[task][at] = copy
        return [copied[id(part)][0] if id(part) in copied else part for part in parts]
