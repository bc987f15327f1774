"""Measure the variables of a loop now and then, for the record of the run."""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from contextlib import suppress

from taskgraph.core.record import bounds
from taskgraph.core.record.model import Variable

WORK_PER_COST = 2000
"""The shortest time between two measurements, as a multiple of the time that one takes."""


class Sizes:
    """The sizes of the variables of one task.

    Attributes
    ----------
    largest
        The result of the last measurement. Any thread may read it.
    """

    def __init__(self) -> None:
        self.largest: tuple[Variable, ...] = ()
        self._due = 0.0

    def update(self, measure: Callable[[], Mapping[str, int]]) -> None:
        """Measure again, if that is due. Only at a boundary: the program must not change its objects meanwhile."""
        if (began := time.monotonic()) >= self._due:
            with suppress(Exception):  # `__sizeof__` is the program's code, and no job shall end for its record
                self.largest = bounds.largest(Variable(name, nbytes) for name, nbytes in measure().items() if nbytes)
            self._due = began + WORK_PER_COST * (time.monotonic() - began)
