"""Tell whether the program has run subprocesses, from the resource usage of the children that it has waited for."""

from __future__ import annotations

import resource
import threading
from collections.abc import Iterator
from contextlib import contextmanager


class ChildUsage:
    """Counts the page faults of children, which no process is without. Those of taskgraph's own are left out."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        # One tuple, so that a signal handler needs no lock: our share, and the program's while we have a child.
        self._state: tuple[int, int | None] = (0, None)

    def of_program(self) -> int:
        """Return a number that grows whenever a child of the program has ended."""
        while True:
            own, frozen = state = self._state
            total = _page_faults()
            if state is self._state:
                return total - own if frozen is None else frozen

    @contextmanager
    def own_child(self) -> Iterator[None]:
        """Leave out the children that end within this context, which should be short."""
        with self._lock:
            before = self.of_program()
            self._state = (0, before)
            try:
                yield
            finally:
                self._state = (_page_faults() - before, None)


def _page_faults() -> int:
    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_minflt


CHILD_USAGE = ChildUsage()
