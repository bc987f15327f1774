"""Limit the time for checks that only warn, so that they add little to the 1 % that snapshots take."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import contextmanager

SHARE = 0.001
"""The checks may take this share of the time since the process began."""
ADVANCE_S = 0.5
"""They may take this long in advance, because a warning is of most use before the first failure."""


class Budget:
    """The processor time that checks have used. Time on the clock would also count the other processes of a host."""

    def __init__(self) -> None:
        self._began, self._spent_s = time.monotonic(), 0.0

    def has_time(self, expected_s: float = 0.0) -> bool:
        """Return whether a check may begin. One that may not is postponed."""
        return self._spent_s + expected_s < ADVANCE_S + SHARE * (time.monotonic() - self._began)

    @contextmanager
    def spending(self) -> Iterator[None]:
        """Count the work within this context."""
        began = time.thread_time()
        try:
            yield
        finally:
            self._spent_s += time.thread_time() - began


BUDGET = Budget()
