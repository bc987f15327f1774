"""One task on one rank, and its protected state as the parts of a snapshot."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import field
from typing import Any

import numpy as np
from numpy.typing import NDArray

from taskgraph import thresholds
from taskgraph._native.tasks.commit_calls import CommitCalls
from taskgraph.core.snapshots.log import TaskLog
from taskgraph.core.snapshots.object_index import ObjectIndex, parts_of_objects
from taskgraph.core.tasks.context import Context
from taskgraph.core.tasks.framework import Framework, Saved, SavedObjects, Stored, TaskAttributes, size_of_part
from taskgraph.core.tasks.in_flight import InFlight, split_log, with_log
from taskgraph.core.tasks.on_commit import refuse_foreign_calls
from taskgraph.core.tasks.task import Task
from taskgraph.data_classes import dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId
from taskgraph.spelling import size


@dataclass(slots=True)
class Replica:
    """One task on this rank.

    Attributes
    ----------
    state
        The protected state, by name, in the order declared.
    objects
        The objects that the task has protected, if there are any. They come last in `state`.
    arrays, saved
        The arrays of the protected state, and the values that are saved by the task's own functions.
    saved_bytes
        The size of each value of `saved` when it was last saved, by name.
    shared_parts
        The positions of the pieces of shared state in the latest result of `parts`.
    attributes
        The `objects` of a task that the user has written.
    in_earlier_form
        Set for such a task. Returns what restores it from a file without attributes, given the arrays of that file.
    overrides_committed
        True if the task overrides `committed`.
    context
        The context for composing epochs; None if this rank does not run the task.
    calls
        The `on_commit` calls that are waiting for a commit. Snapshots store them in the part that `pending` returns.
    in_flight
        The values that the task has put into delayed channels, and that are not due yet. They are in the same part.
    log
        The rows that the task has logged for the job's file. They are in the same part too.
    began
        A checksum of each attribute after `init`, for checkpoints.
    compare_beginning
        Takes `began` of a checkpoint before the restore. Raises if the task cannot take that state, and otherwise
        returns what to call after the restore.
    read_checkpoint
        Set for a task that reads checkpoints by itself. Takes the replica, the store and a manifest, and returns the
        epoch up to which ``committed`` had been called.
    """

    id: TaskId
    task: Task
    framework: Framework
    state: Mapping[str, NDArray[Any] | Saved | SavedObjects]
    objects: SavedObjects | None = None
    shared_parts: Sequence[int] = field(init=False, default=())
    arrays: list[NDArray[Any]] = field(init=False)
    saved: list[Saved] = field(init=False)
    saved_bytes: dict[str, int] = field(init=False, default_factory=dict)
    attributes: TaskAttributes | None = None
    in_earlier_form: Callable[[Replica, Mapping[str, NDArray[Any]]], Replica] | None = field(init=False, default=None)
    overrides_committed: bool = field(init=False)
    context: Context | None = field(default=None)
    calls: CommitCalls = field(init=False)
    in_flight: InFlight = field(init=False)
    log: TaskLog = field(init=False)
    began: Mapping[str, int] = field(default_factory=dict)
    compare_beginning: Callable[[Mapping[str, int]], Callable[[], None]] | None = field(init=False, default=None)
    read_checkpoint: Callable[..., Epoch] | None = field(init=False, default=None)

    @property
    def has_only_arrays(self) -> bool:
        """Whether the same arrays are all that differs between the snapshots so far."""
        is_constant = self.attributes is not None and self.attributes.is_constant
        return len(self.arrays) + is_constant == len(self.state) and self.framework._parts is None

    @property
    def has_unnamed_parts(self) -> bool:
        """Whether a snapshot has a variable number of further parts after the one that `pending` returns."""
        return len(self.arrays) + len(self.saved) < len(self.state) or self.framework._parts is not None

    @property
    def nbytes(self) -> int:
        """The size of the state, as it was last saved."""
        return sum(self.sizes().values())

    def measure(self) -> tuple[int, int, int]:
        """Return the sizes in bytes of the task's private state, its shared state, and its replicated state.

        This may call user code, because the size of an object is known only once it has been saved.
        """
        if self.has_only_arrays and not self.framework._shared:
            return sum(array.nbytes for array in self.arrays), 0, 0
        sizes = list(map(size_of_part, self.parts()))
        states = self.framework._replicated_states.values()
        replicated = sum(size_of_part(part) for state in states for part in state.save().parts)
        shared = sum(sizes[at] for at in self.shared_parts)
        return sum(sizes) - shared, max(shared - replicated, 0), replicated

    def sizes(self) -> dict[str, int]:
        """Return the size of each protected value, as it was last saved."""
        sizes: dict[str, int] = {}
        for name, value in self.state.items():
            if isinstance(value, SavedObjects):
                sizes |= value.sizes()
            else:
                sizes[name] = self.saved_bytes.get(name, 0) if isinstance(value, Saved) else value.nbytes
        return sizes

    def __post_init__(self) -> None:
        self.calls, self.in_flight = CommitCalls(self.task), InFlight(self.task)
        self.log = TaskLog(self.id, self.calls)
        self.arrays = [value for value in self.state.values() if isinstance(value, np.ndarray)]
        self.saved = [value for value in self.state.values() if isinstance(value, Saved)]
        self.overrides_committed = getattr(self.task.committed, "__func__", None) is not Task.committed

    def pending(self) -> bytes:
        """Return the part of a snapshot with the log, the values in flight and the waiting calls. Usually empty."""
        return with_log(self.log.save(), self.in_flight.save(self.calls.save()))

    def parts(self) -> list[Any]:
        """Return the state as the parts of a snapshot: arrays, byte strings, waiting calls, then the unnamed ones.

        Calls user code.

        Raises
        ------
        UsageError
            A ``save`` function did not return bytes.
        """
        named: list[Any] = [*self.arrays]
        unnamed: list[Any] = []
        shared, first = list(self.shared_arrays), len(self.state) + 1
        for name, value in self.state.items():
            if isinstance(value, SavedObjects):
                saved, start = value.save(), len(unnamed)
                unnamed += saved.parts
                shared += [first + start + at for at in saved.shared]
                named.append(ObjectIndex(start, len(unnamed), saved.numbers).encode())
            elif isinstance(value, Saved):
                data = value.save() if self.attributes is None else self.attributes.stream.switch.idle.call(value.save)
                if not isinstance(data, bytes | bytearray | memoryview):
                    raise UsageError(f"save of {name!r} in task {self.id} returned {type(data).__name__}, not bytes")
                if name in self.framework._shared:
                    shared.append(len(named))
                named.append(data)
                self.saved_bytes[name] = len(data)
        named.append(self.pending())
        if self.framework._parts is not None:
            unnamed += self.framework._parts.save()
            shared += [first + at for at in self.framework._parts.shared()]
        parts = named + unnamed
        self.shared_parts = [at for at in shared if size_of_part(parts[at]) >= thresholds.SHARED_BYTES]
        return parts

    @property
    def shared_arrays(self) -> dict[int, int]:
        """The size of each array that is a piece of shared state, by its position in `arrays`."""
        names = [name for name, value in self.state.items() if isinstance(value, np.ndarray)]
        sizes = {at: self.arrays[at].nbytes for at, name in enumerate(names) if name in self.framework._shared}
        return {at: size for at, size in sizes.items() if size >= thresholds.SHARED_BYTES}

    def load(self, strings: Sequence[Stored], calls_done: int, *, from_file: bool) -> None:
        """Restore the parts of a snapshot after the arrays. The calls numbered below `calls_done` have been made."""
        named = [value for value in self.state.values() if not isinstance(value, np.ndarray)]
        calls, *more = strings[len(named) :]
        stored = list(zip(named, strings, strict=False))
        for saved, data in sorted(stored, key=lambda one: self.attributes is not None and isinstance(one[0], Saved)):
            if isinstance(saved, Saved):  # after the attributes, which `load` may assign or use
                saved.load(bytes(data))
            elif isinstance(saved, TaskAttributes):
                saved.load(parts_of_objects(data, more), from_file=from_file)
            else:
                saved.load(parts_of_objects(data, more))
        self.load_pending(calls, calls_done)
        if self.framework._parts is not None:
            self.framework._parts.load(more, from_file)

    def load_pending(self, part: Stored, calls_done: int) -> None:
        """Restore what `pending` has returned."""
        log, rest = split_log(bytes(part))
        self.log.load(log)
        self.calls.load(calls := self.in_flight.load(rest), calls_done)
        refuse_foreign_calls(self.task, calls, calls_done)


def largest_attributes(replicas: Iterable[Replica]) -> str:
    """Return a sentence with the largest attributes that snapshots read or store, or an empty text if none is large."""
    sizes = Counter[str]()
    for attributes in filter(None, (one.attributes for one in replicas)):
        sizes.update(attributes.candidates())
        sizes.update({f"self.{name}": nbytes for name, nbytes in attributes.sizes().items()})
    if not (large := [f"{name} ({size(nbytes)})" for name, nbytes in sizes.most_common(3) if nbytes >= 1 << 20]):
        return ""
    return f". The largest attributes are {', '.join(large)}: pass a work buffer or a constant to tg.scratch"
