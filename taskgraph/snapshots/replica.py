"""One task on one rank, and its protected state as the parts of a snapshot."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId
from taskgraph.snapshots.protected_names import ProtectedNames
from taskgraph.tasks.context import Context
from taskgraph.tasks.framework import SHORTEST_PIECE, Framework, Saved, SavedObjects, Stored
from taskgraph.tasks.in_flight import InFlight
from taskgraph.tasks.on_commit import CommitCalls
from taskgraph.tasks.task import Task


@dataclass(slots=True)
class Replica:
    """One task on this rank.

    Attributes
    ----------
    state
        The protected state, by name, in the order declared.
    arrays, saved
        The arrays of the protected state, and the rest of it.
    saved_bytes
        The size of each of the rest when it was last saved, by name.
    names
        The names by which the task refers to the arrays.
    check_first_epoch
        Set by the `Audit`, and called after the first epoch that this rank has run of the task. None from then on.
    overrides_committed
        True if the task overrides `committed`.
    context
        The context for composing epochs; None if this rank does not run the task.
    calls
        The `on_commit` calls that wait for a commit. They are the last part of the task's snapshots.
    in_flight
        The values that it has put into channels with a delay, and that are not due yet. They share that part.
    since
        The first epoch of the task that this rank has run. Of earlier epochs it has only the protected state.
    began
        A checksum of each attribute after `init`, for checkpoints.
    """

    id: TaskId
    task: Task
    framework: Framework
    state: Mapping[str, NDArray[Any] | Saved]
    arrays: list[NDArray[Any]] = field(init=False)
    saved: list[Saved] = field(init=False)
    saved_bytes: dict[str, int] = field(init=False, default_factory=dict)
    names: ProtectedNames = field(init=False)
    check_first_epoch: Callable[[], None] | None = field(init=False, default=None)
    overrides_committed: bool = field(init=False)
    context: Context | None = field(default=None)
    calls: CommitCalls = field(init=False)
    in_flight: InFlight = field(init=False)
    since: Epoch = field(default=0)
    began: Mapping[str, int] = field(default_factory=dict)

    @property
    def has_only_arrays(self) -> bool:
        """Whether the state consists of the same arrays at every boundary."""
        return not self.saved and self.framework.parts is None

    @property
    def nbytes(self) -> int:
        """The size of the state, as it was last saved."""
        return sum(array.nbytes for array in self.arrays) + sum(self.saved_bytes.values())

    @property
    def objects(self) -> SavedObjects | None:
        """The protected objects that are no arrays, if there are any. They come last."""
        return self.saved[-1].objects if self.saved else None

    def __post_init__(self) -> None:
        self.calls, self.in_flight = CommitCalls(self.task), InFlight(self.task)
        self.arrays = [value for value in self.state.values() if isinstance(value, np.ndarray)]
        self.saved = [value for value in self.state.values() if isinstance(value, Saved)]
        self.overrides_committed = getattr(self.task.committed, "__func__", None) is not Task.committed

    def parts(self) -> list[Any]:
        """Return the state as the parts of a snapshot: arrays, byte strings, waiting calls, then `SavedParts`.

        Calls user code.

        Raises
        ------
        UsageError
            A ``save`` function did not return bytes.
        """
        parts: list[Any] = [*self.arrays]
        for name, value in self.state.items():
            if isinstance(value, Saved):
                data = value.save()
                if not isinstance(data, bytes | bytearray | memoryview):
                    raise UsageError(f"save of {name!r} in task {self.id} returned {type(data).__name__}, not bytes")
                parts.append(data)
                self.saved_bytes[name] = len(data)
        more = self.framework.parts
        return [*parts, self.in_flight.save(self.calls.save()), *([] if more is None else more.save())]

    @property
    def shared_arrays(self) -> dict[int, int]:
        """The size of each array that is a piece of shared state, by its position in `arrays`."""
        names = [name for name, value in self.state.items() if isinstance(value, np.ndarray)]
        sizes = {at: self.arrays[at].nbytes for at, name in enumerate(names) if name in self.framework.shared}
        return {at: size for at, size in sizes.items() if size >= SHORTEST_PIECE}

    def shared_among(self, parts: Sequence[Any]) -> dict[int, Sequence[range]]:
        """Return the ranges of bytes that are pieces of shared state, by position in what `parts` has just returned."""
        whole: list[int] = []
        shared: dict[int, Sequence[range]] = {}
        if self.framework.shared:
            whole += self.shared_arrays
            named = [(name, value) for name, value in self.state.items() if isinstance(value, Saved)]
            for at, (name, saved) in enumerate(named, len(self.arrays)):
                if saved.objects is not None and saved.objects.shared:
                    shared[at] = saved.objects.shared
                elif saved.objects is None and name in self.framework.shared:
                    whole.append(at)
        if self.framework.parts is not None:
            whole += [len(self.state) + 1 + at for at in self.framework.parts.shared()]
        sizes = {at: len(parts[at]) if isinstance(parts[at], bytes | bytearray) else parts[at].nbytes for at in whole}
        return shared | {at: [range(size)] for at, size in sizes.items() if size >= SHORTEST_PIECE}

    def load(self, strings: Sequence[Stored], calls_done: int, *, from_file: bool) -> None:
        """Restore the parts of a snapshot after the arrays. The calls numbered below `calls_done` have been made."""
        for saved, data in zip(self.saved, strings, strict=False):
            saved.load(bytes(data))
        calls, *more = strings[len(self.saved) :]
        self.calls.load(self.in_flight.load(bytes(calls)), calls_done)
        if self.framework.parts is not None:
            self.framework.parts.load(more, from_file)
