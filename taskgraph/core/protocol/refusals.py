"""The bound on how often a rank asks for the same thing again.

A copy that arrives damaged is requested once more, which mends a flipped bit. If the cause is a fault of the protocol,
every answer is refused as well, and the job would run forever without progress. So refusals are counted. Time is not,
because a slow network or a long processor may delay a good answer for any length of time.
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
        """Count a refusal of some part of a boundary. `what` describes it, with the reason.

        Raises
        ------
        ProtocolFault
            This part has been refused too often.
        """
        self._counts[boundary, subject] += 1
        if self._counts[boundary, subject] >= MOST_REFUSALS:
            raise ProtocolFault(f"{what}, {MOST_REFUSALS} times in a row")

    def forget_below(self, safe: Epoch) -> None:
        """Forget the refusals below the safe boundary, whose snapshots nobody sends any more."""
        for key in [key for key in self._counts if key[0] < safe]:
            del self._counts[key]
