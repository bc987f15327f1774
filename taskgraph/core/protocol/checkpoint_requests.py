"""The interface through which a program that uses `taskgraph.steps` controls the checkpoints of its job.

Checkpoints are written by different classes in a job with several ranks and in a single process. Both implement
`Requests`.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Protocol

from taskgraph.core.protocol.stopping import Amend
from taskgraph.ids import Epoch


class Requests(Protocol):
    """The checkpoint writer of one rank. Only the rank's main thread calls these methods."""

    def amend_stops(self, amend: Amend) -> None:
        """Register a function that may change the `Ending` of each early stop. Any thread may call that function."""

    def before_each(self, prepare: Callable[[], None]) -> None:
        """Register a function that the writing thread calls before it writes each checkpoint."""

    def ask(self, boundary: Epoch, *, goes_on: bool = False) -> None:
        """Request a checkpoint of `boundary`, which is the next boundary.

        With `goes_on`, the job continues past that boundary even if it has been asked to stop.
        """

    def has(self, boundary: Epoch) -> bool:
        """Return whether a checkpoint of this boundary, or of a later one, is complete."""

    def stop(self, why: str) -> None:
        """Stop the job with a checkpoint of its last boundary, without waiting for another boundary."""
