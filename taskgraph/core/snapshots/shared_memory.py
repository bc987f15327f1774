"""The memory for a loop's shared state (`taskgraph.core.tasks.framework.SharedSnapshotMemory`)."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from numpy.typing import NDArray

from taskgraph import thresholds
from taskgraph.core.snapshots.packs import Packs
from taskgraph.core.snapshots.slot_space import claim_shared_space, claim_shared_space_to_resume
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.errors import EpochAborted
from taskgraph.ids import Generation, TaskId


class PackMemory:
    """Gives the task of a `taskgraph.steps` rank access to the host's packs. Its generation never changes."""

    def __init__(self, packs: Packs, task: TaskId, generation: Generation) -> None:
        self._packs, self._task, self._generation = packs, task, generation
        self._directory = packs.host.path

    @property
    def is_coming(self) -> bool:
        """Whether the memory that `is_ready` has requested is still being allocated."""
        return self._packs.is_coming

    def claim(self, nbytes: int, copies: int) -> None:
        """Raise `UsageError` unless the host has room for `copies` copies of `nbytes` bytes, besides its snapshots."""
        claim_shared_space(self._directory, nbytes, copies)
        self._packs.host.has_new_claim = True

    def claim_to_resume(self, nbytes: int) -> None:
        """Raise `UsageError` unless the host has room to resume with `nbytes` bytes of shared state."""
        if nbytes > thresholds.LARGE_STATE:
            claim_shared_space_to_resume(self._directory, self._task, nbytes)

    def is_ready(self, nbytes: int) -> bool:
        """Return True if there is memory for shared state of this size. If not, start allocating it."""
        return self._packs.is_ready(nbytes, self._generation)

    def copy(self, arrays: Sequence[NDArray[Any] | DeviceMemory], *, is_saved: bool) -> list[NDArray[Any]] | None:
        """Return copies of contiguous arrays that all ranks of the host have in common, or None."""
        newest = max((snapshot.boundary for snapshot in self._packs.host.inventory(self._task)), default=0)
        try:  # arrays that are not in the last snapshot will probably be in the next
            return self._packs.keep(newest + (not is_saved), self._generation, arrays)
        except EpochAborted:
            return None
