"""Watch the store for the files that the ranks write into a checkpoint."""

from __future__ import annotations

from taskgraph.core.checkpoints.schedule import POLL_S
from taskgraph.core.checkpoints.store import CheckpointStore
from taskgraph.core.protocol.checkpoints import Name, few
from taskgraph.ids import TaskId


def pause_s(waited_s: float) -> float:
    """Return how long to wait before the next look for a file."""
    return min(max(POLL_S, waited_s / 10), 1.0)


class Arrivals:
    """The files of a checkpoint that have been seen so far. They may build on the checkpoint `base`."""

    def __init__(self, store: CheckpointStore, name: Name, base: Name | None, num_tasks: int) -> None:
        self.store, self.name, self.base = store, name, base
        self._tasks = range(num_tasks)
        self._sizes: dict[TaskId, int] = {}

    def are_complete(self) -> bool:
        """Look for the files that are still missing. Return True if all are there."""
        awaited = (task for task in self._tasks if task not in self._sizes)
        self._sizes |= self.store.arrived(self.name, awaited, has_base=self.base is not None)
        return all(task in self._sizes for task in self._tasks)

    def look_again(self) -> None:
        """Update the sizes of all files."""
        self._sizes |= self.store.arrived(self.name, self._tasks, has_base=self.base is not None)

    @property
    def sizes(self) -> tuple[int, ...]:
        """The size of each task's file, once all are there."""
        return tuple(self._sizes[task] for task in self._tasks)

    def missing(self) -> str:
        """Name some of the tasks that have no file."""
        return few(set(self._tasks) - self.store.sizes(self.name).keys())
