"""Which hosts a job has to do without, and what it does if it cannot.

1. A new process mostly finds a working device again. So the first failure on a host costs only a relaunch.
2. A host is broken if it fails a relaunch before the job has resumed, or if its device fails a second time.
3. A job that gives up because of its hardware asks for another run. After `RUNS` runs without progress it fails.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence

from taskgraph.core.protocol.host_failure import HostFailure
from taskgraph.core.protocol.relaunch import EndedAttempt
from taskgraph.ids import Host

RUNS = 3
"""The number of consecutive runs with a hardware fault and no progress after which a job fails."""


def first_failure(failures: Iterable[HostFailure]) -> HostFailure | None:
    """Return the failure that has caused the others: that of a device, or else the earliest."""
    return min(failures, key=lambda one: (not one.is_of_device, one.time), default=None)


def broken_hosts(attempts: Sequence[EndedAttempt]) -> dict[Host, HostFailure]:
    """Return the broken hosts, each with its last failure."""
    broken, faults = {}, Counter[Host]()
    for number, attempt in enumerate(attempts):
        if (failure := attempt.failure) is not None:
            faults[failure.host] += failure.is_of_device
            if faults[failure.host] > 1 or (number and attempt.boundary is None):
                broken[failure.host] = failure
    return broken


def has_progressed(attempts: Sequence[EndedAttempt], saved: int | None) -> bool:
    """Return whether a run has come further than it began, given the boundary of its last checkpoint."""
    places = [(one.job, one.boundary) for one in attempts if one.boundary is not None]
    return bool(places) and max(*places, (places[-1][0], saved or 0)) > places[0]
