"""Write the files of a process's tasks, so that what several tasks have in common is written once.

Large tasks tell each other the digests of their pieces through the store, and each writes its share of the common ones
(`checkpoint_blocks.shares_of`). A task that does not hear from all others in time writes all of its state. That is
always right: whoever counts on it finds more than it needs.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import NamedTuple

from taskgraph.backends.checkpoint_blocks import PIECE_BYTES, BlockIndex, BlockPiece, Memory, holders_of, shares_of
from taskgraph.backends.checkpoint_file import WAITING, Head
from taskgraph.backends.checkpoint_store import CheckpointStore
from taskgraph.ids import TaskId
from taskgraph.protocol.checkpoints import Name

GROUP = 64
"""So many consecutive tasks share their pieces. Each reads a file of each other one."""
PATIENCE_S = 5.0
_FIRST_POLL_S = 0.005


class TaskFile(NamedTuple):
    """What `CheckpointStore.write_task` needs for one file."""

    head: Head
    parts: Sequence[Memory]
    is_good: Callable[[], bool]


def write_tasks(store: CheckpointStore, name: Name, files: Sequence[TaskFile], base: Name | None) -> bool:
    """Write some files of a checkpoint. Return False as soon as one of them is no longer good."""
    began, large = time.monotonic(), []
    for file in files:
        if file.head.num_tasks == 1 or sum(file.head.lengths) < PIECE_BYTES:
            if not store.write_task(*file, base):
                return False
        else:
            blocks = BlockIndex(file.parts)
            # The last checkpoint of a job has no waiting calls, and may replace files that had them.
            pieces = [one for one in blocks.pieces() if file.head.parts[one.part] != WAITING]
            store.announce(name, file.head.task, b"".join(one.digest for one in pieces))
            large.append((file, blocks, pieces))
    groups = _Groups(store, name, time.monotonic() + PATIENCE_S + 3 * (time.monotonic() - began))
    return all(
        store.write_task(groups.with_shares(file, pieces), file.parts, file.is_good, base, blocks)
        for file, blocks, pieces in large
    )


class _Groups:
    """Which tasks have which pieces. A group has none if one of its tasks has not told by the deadline."""

    def __init__(self, store: CheckpointStore, name: Name, deadline: float) -> None:
        self._store, self._name, self._deadline = store, name, deadline
        self._holders: dict[range, dict[bytes, list[TaskId]]] = {}

    def with_shares(self, file: TaskFile, pieces: Sequence[BlockPiece]) -> Head:
        """Return the head of a file, without the pieces that other tasks write."""
        first = file.head.task // GROUP * GROUP
        group = range(first, min(first + GROUP, file.head.num_tasks))
        if group not in self._holders:
            self._holders[group] = holders_of(self._hear(group, file.is_good))
        return replace(file.head, shares=shares_of(file.head.task, pieces, self._holders[group]))

    def _hear(self, group: range, is_good: Callable[[], bool]) -> dict[TaskId, bytes]:
        heard, pause_s = {}, _FIRST_POLL_S
        for task in group:
            while (digests := self._store.announced(self._name, task)) is None:
                if time.monotonic() > self._deadline or not is_good():
                    return {}
                time.sleep(pause_s)
                pause_s *= 1.2
            heard[task] = digests
        return heard
