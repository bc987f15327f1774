"""The live state of a rank, which its main thread lends to the checkpoint thread while it pauses."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from taskgraph.core.checkpoints.blocks import Memory
from taskgraph.core.protocol.checkpoints import Name
from taskgraph.core.protocol.on_disk import may_publish
from taskgraph.core.snapshots.packs import as_piece
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.data_classes import NamedTuple
from taskgraph.ids import Epoch, TaskId

_SERVE_S = 0.01
_LEAST_TIMEOUT_S = 1.0
_HASHED_PER_S = 2e8
"""A rank hashes its state before it writes, and gives no sign of life meanwhile. It is surely faster than this."""


def borrowed(parts: Sequence[Any], views: dict[int, tuple[Memory, object]]) -> list[Memory]:
    """Return the bytes of the parts of a snapshot without a copy, unless they lie on a device.

    `views` collects the results of one boundary and their originals, by id: tasks have the very same parts of
    replicated state.
    """
    for part in parts:
        if id(part) not in views:
            piece = as_piece(part)
            views[id(part)] = (piece.copy() if isinstance(piece, DeviceMemory) else piece).data, part
    return [views[id(part)][0] for part in parts]


class LentTask(NamedTuple):
    """The parts of a task's snapshot, how far ``committed`` has been called, and whether any part is shared state."""

    parts: Sequence[Memory]
    committed_called: Epoch
    has_shared: bool


class Loan:
    """The state of some tasks at one boundary.

    The main thread may stop waiting at any moment, because the store hangs or a rank has died. The checkpoint thread
    must then publish nothing that it has read.

    Attributes
    ----------
    exit_status
        See `Manifest`.
    returned
        Set when the checkpoint thread is done.
    is_complete
        Whether the checkpoint is complete. Only the root finds that out.
    """

    def __init__(self, name: Name, tasks: Mapping[TaskId, LentTask], exit_status: int) -> None:
        self.name, self.tasks, self.exit_status = name, tasks, exit_status
        self._steps = 0
        self._is_abandoned = self.is_complete = False
        self.returned = threading.Event()

    def is_good(self) -> bool:
        """Return True while the state is as it was lent, and note that the write makes progress."""
        self._steps += 1
        return may_publish(is_abandoned=self._is_abandoned)

    def wait(self, timeout_s: float, nbytes: int, serve: Callable[[], object] = bool) -> bool:
        """Wait until the `nbytes` lent bytes are returned, and call `serve` meanwhile. The state may change afterwards.

        Returns False once the write has made no progress for `timeout_s`.
        """
        limit_s = max(timeout_s, _LEAST_TIMEOUT_S) + nbytes / _HASHED_PER_S
        steps, waited_s, now = self._steps, 0.0, time.monotonic()
        try:
            while waited_s <= limit_s and not self.returned.wait(_SERVE_S):
                serve()
                before, now = now, time.monotonic()
                waited_s += min(now - before, 1.0)  # the whole job may have been suspended
                if steps != self._steps:
                    steps, waited_s = self._steps, 0.0
        finally:
            self._is_abandoned = True
        return self.returned.is_set()

    def give_back(self, *, is_complete: bool = False) -> None:
        """Let the main thread go on."""
        self.tasks, self.is_complete = {}, is_complete
        self.returned.set()
