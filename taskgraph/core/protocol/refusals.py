"""Limit how often a rank requests the same data again, so that a bug in the protocol cannot make a job loop forever.

A backup *refuses* a snapshot copy that arrives corrupted, and requests it again. That repairs a flipped bit. But if the
cause is a bug in the protocol, every new copy is refused as well, and the job would run forever without progress. So
the refusals are counted. There is no timeout, because a slow network or a long-running processor may delay a valid
answer for any length of time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable

from taskgraph.errors import ProtocolFault
from taskgraph.ids import Epoch

MOST_REFUSALS = 5
"""The job ends when the same request has been refused this many times. A correct job needs two attempts at most."""


class Refusals:
    """Counts the refusals of one rank in one generation."""

    def __init__(self) -> None:
        self._counts: Counter[tuple[Epoch, Hashable]] = Counter()

    def count(self, boundary: Epoch, subject: Hashable, what: str) -> None:
        """Count one refusal of `subject`, which identifies some data of `boundary`.

        `what` describes the data and the reason for refusing it, for the error message.

        Raises
        ------
        ProtocolFault
            The same data has been refused `MOST_REFUSALS` times.
        """
        self._counts[boundary, subject] += 1
        if self._counts[boundary, subject] >= MOST_REFUSALS:
            raise ProtocolFault(f"{what}, {MOST_REFUSALS} times in a row")

    def forget_below(self, safe: Epoch) -> None:
        """Forget the refusals for boundaries below `safe`, since their snapshots are no longer sent."""
        for key in [key for key in self._counts if key[0] < safe]:
            del self._counts[key]
