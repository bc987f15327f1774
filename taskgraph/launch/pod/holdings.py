"""Which snapshots of a run this pod holds."""

from __future__ import annotations

from contextlib import suppress

from taskgraph.core.rank.start.inheritance import directories
from taskgraph.core.snapshots.notes import read_inventory
from taskgraph.core.snapshots.slots import SlotDir
from taskgraph.core.system.user_directory import shared_memory
from taskgraph.launch.pods import Held, PodRun


def holdings(run: PodRun | None, before: tuple[Held, ...]) -> tuple[Held, ...]:
    """Return the snapshots of the job that runs. While they move to a new attempt, return those of `before`."""
    if run is None or run.job is None:
        return ()
    held: list[Held] = []
    for directory, spec in directories(shared_memory(), run.supervisor_id):
        if spec.attempt is not None and spec.attempt.job == run.job:
            with suppress(OSError, ValueError):  # it has none yet, or none any more
                ranges = read_inventory(SlotDir.open(directory.slots))
                held += [Held(some.tasks.start, some.tasks.stop, some.generation, some.boundary) for some in ranges]
    return tuple(held) or before
