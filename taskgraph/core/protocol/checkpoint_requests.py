"""What a program with `taskgraph.steps` asks of the checkpoints of its job."""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from taskgraph.core.protocol.stopping import Amend
from taskgraph.ids import Epoch


class Requests(Protocol):
    """The checkpoints of one rank. Only its main thread calls these methods."""

    def amend_stops(self, amend: Amend) -> None:
        """Let a function have the last word on each stop. Any thread may call it."""

    def before_each(self, prepare: Callable[[], None]) -> None:
        """Let the thread that writes a checkpoint call a function first."""

    def ask(self, boundary: Epoch, *, goes_on: bool = False) -> None:
        """Write the boundary that comes next. With `goes_on`, a job that was told to stop does not stop there."""

    def has(self, boundary: Epoch) -> bool:
        """Return whether a checkpoint of this boundary, or of a later one, is complete."""

    def stop(self, why: str) -> None:
        """Stop the job with a checkpoint of its last boundary, without waiting for another one."""
