"""The `Framework` object, through which a task learns its id and declares the state that must survive failures.

The module also defines the interfaces between the engine and protected state that is more than a plain array. Higher
layers implement `SavedObjects` and `ReplicatedState` for graphs, and fill in `SavedParts` for loops. A snapshot is a
sequence of byte buffers, called its *parts*.
"""

from __future__ import annotations

import logging
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import field
from functools import cached_property
from numbers import Number
from typing import Any, Protocol, TypeAlias, TypeVar, cast, overload

import numpy as np
from numpy.typing import NDArray

from taskgraph.core.tasks.collective import checked_group
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.own_context import OutsideEpoch
from taskgraph.core.tasks.temporaries import is_temporary, owner_of
from taskgraph.data_classes import NamedTuple, dataclass
from taskgraph.errors import UsageError
from taskgraph.ids import ReplicatedId, TaskId

Stored: TypeAlias = "bytes | bytearray | memoryview"
"""A part of a snapshot that is being restored. A memoryview is valid only until the task reaches its next boundary."""

_Object = TypeVar("_Object")


def size_of_part(part: Stored | NDArray[Any] | DeviceMemory) -> int:
    """Return the number of bytes in a part of a snapshot."""
    return len(part) if isinstance(part, bytes | bytearray) else part.nbytes


class ObjectParts(NamedTuple):
    """The saved state of a group of objects, as parts of a snapshot.

    Attributes
    ----------
    parts
        A pickle, followed by the large values. These refer to the objects' own memory, and are not copies.
    numbers
        Indices into `parts` for the table that lists the saved values by path (`taskgraph.core.checkpoints.values`):
        first the index of each large value that the table refers to, and last the index of the table itself. Empty if
        there is no table.
    shared
        The indices of the parts that are expected to be identical in all tasks.
    """

    parts: Sequence[NDArray[Any] | bytes | DeviceMemory]
    numbers: Sequence[int]
    shared: Collection[int]


class SavedObjects(ABC):
    """A group of Python objects that are saved and restored together. `taskgraph.graph.objects` implements this."""

    @property
    def can_roll_back(self) -> bool:
        """Whether `load` can still restore the objects in place. If not, a rollback builds the task again."""
        return True

    @abstractmethod
    def save(self) -> ObjectParts:
        """Return the current state of the objects."""

    @abstractmethod
    def load(self, parts: Sequence[Stored]) -> None:
        """Restore the objects in place from the `parts` of a snapshot."""

    @abstractmethod
    def sizes(self) -> dict[str, int]:
        """Return the size of each object in bytes at the last `save`, by name. Any thread may call this."""

    @abstractmethod
    def digests(self) -> dict[str, int]:
        """Return a checksum of each value, by path. Equal states have equal checksums, even if their pickles differ."""

    def samples(self) -> Mapping[str, tuple[object, str, bool, str]]:
        """Return the fields of a `taskgraph.core.snapshots.samples.Sample` of each value, by path."""
        return {path: (digest, "", False, "") for path, digest in self.digests().items()}


ATTRIBUTES = "(attributes)"
"""The name of a task's `TaskAttributes` in its state."""


class TaskAttributes(SavedObjects):
    """All that the attributes of a graph's task hold. `taskgraph.graph.attributes` implements this.

    Attributes
    ----------
    stream
        The task's states of the global random generators. All its code has to run with them.
    guard
        Returns True while `save` would return the same as the last time, given that the state `is_constant`.
    """

    stream: Any
    guard: Callable[[], bool]

    @property
    @abstractmethod
    def is_constant(self) -> bool:
        """Whether no epoch is known to have changed anything but protected arrays."""

    @property
    @abstractmethod
    def has_drawn(self) -> bool:
        """Whether the task or one of its replicated objects has used the global random generators."""

    @property
    @abstractmethod
    def watched_bytes(self) -> int:
        """How long `guard` takes, as the number of bytes that could be hashed meanwhile."""

    @abstractmethod
    def candidates(self) -> dict[str, int]:
        """Return for each attribute the bytes that each snapshot checks, and would have to store once they change."""

    @abstractmethod
    def look(self) -> None:
        """Find out what has changed. Raise `UsageError` if that belongs to more than this task."""

    @abstractmethod
    def load(self, parts: Sequence[Stored], *, from_file: bool = False) -> None:
        """Restore the attributes, or raise `NeedsRebuild`. An edited program may have written a file."""

    @abstractmethod
    def discard(self) -> None:
        """Give the task up."""


class ReplicatedState(SavedObjects):
    """An object that a group of tasks shares, with one copy per process.

    `taskgraph.graph.replicated` implements this. `taskgraph._native.tasks.updates` changes it.

    Attributes
    ----------
    last_update, saved
        The epoch and the number of the last update, and the parts of the state if it was saved since.
    expected, is_seeded, stream
        The digests of an object that is watched, whether each update is seeded, and the updates' global generators.
    """

    id: ReplicatedId
    value: Any
    last_update: tuple[int, int] | None = None
    saved: ObjectParts | None = None
    expected: dict[str, int] | None = None
    is_seeded = False
    stream: Any = None

    references: object = None
    """The `References` to its objects. While these are held, an update calls its method ``let_go`` first."""

    def updated(self, result: object) -> None:
        """Do nothing. Called with the result of an update if there is one, or if the object is watched."""

    def parts(self) -> dict[str, object]:
        """Return the objects inside `value` that a task's own protected objects may refer to, by path."""
        return {}

    @abstractmethod
    def adopt(self, kept: Collection[TaskId]) -> None:
        """Enter a new generation, in which only the tasks in `kept` still use this process's copy of the object.

        The next call of `load` restores the object.
        """

    @abstractmethod
    def discard(self) -> None:
        """Release the object. If a task needs it later, it is built again."""


FindReplicated: TypeAlias = Callable[[ReplicatedId, Callable[[], object]], ReplicatedState]
"""Returns this process's replicated state with a given id. If none exists, it calls the given function to build one."""


@dataclass(frozen=True, slots=True)
class Saved:
    """State that was protected with ``save=`` and ``load=``: functions that convert it to bytes and back."""

    save: Callable[[], bytes]
    load: Callable[[bytes], None]


class SnapshotMemory(Protocol):
    """The shared memory for a task's snapshots. A loop with a large state consults it before each boundary.

    The methods raise `UsageError` if the host has too little memory.
    """

    @property
    def is_coming(self) -> bool:
        """Whether the allocation that `is_ready` started is still running in the background."""

    def claim(self, nbytes: int, copies: int, *, is_certain: bool) -> None:
        """Check that the host has memory for `copies` snapshots of `nbytes` each, besides its other tasks' claims.

        If `is_certain` is false, `nbytes` is an estimate of future growth. Such claims are summed separately, so that
        they take no memory away from the certain ones.
        """

    def claim_to_resume(self, nbytes: int, *, has_variables: bool) -> None:
        """Check that the host has memory to resume from a checkpoint of `nbytes`.

        Unless the program has already allocated its variables (`has_variables`), they need another `nbytes`.
        """

    def is_ready(self, nbytes: int) -> bool:
        """Return True if a snapshot of `nbytes` need not wait for an allocation. Else start one in the background."""

    def copy(self, arrays: Sequence[NDArray[Any]]) -> list[NDArray[Any]] | None:
        """Copy contiguous `arrays` into snapshot memory that is currently unused. Return None if there is none."""

    def saved(self, arrays: Sequence[NDArray[Any]]) -> list[NDArray[Any]] | None:
        """Return the last snapshot's copies of these same array objects, or None. Later snapshots leave them intact."""


class NoSnapshotMemory:
    """The `SnapshotMemory` of a job without slots, such as one in a single process."""

    is_coming = False

    def claim(self, nbytes: int, copies: int, *, is_certain: bool) -> None:
        """Accept any size."""

    def claim_to_resume(self, nbytes: int, *, has_variables: bool) -> None:
        """Accept any size."""

    def is_ready(self, nbytes: int) -> bool:
        """Return True, since there is no memory to wait for."""
        return True

    def copy(self, arrays: Sequence[NDArray[Any]]) -> None:
        """Return None, so that the caller makes its own copies."""

    saved = copy


class SharedSnapshotMemory(Protocol):
    """Like `SnapshotMemory`, but for state that is identical in all tasks, which each host stores only once."""

    @property
    def is_coming(self) -> bool:
        """Whether the allocation that `is_ready` started is still running in the background."""

    def claim(self, nbytes: int, copies: int) -> None:
        """Check that the host has memory for `copies` copies of `nbytes` each, besides the snapshots of its tasks."""

    def claim_to_resume(self, nbytes: int) -> None:
        """Check that the host has memory to resume from `nbytes` of shared state."""

    def is_ready(self, nbytes: int) -> bool:
        """Return True if a copy of `nbytes` need not wait for an allocation. If not, start one in the background."""

    def copy(self, arrays: Sequence[NDArray[Any]], *, is_saved: bool) -> list[NDArray[Any]] | None:
        """Return copies of contiguous `arrays` in the host's shared memory, or None if that is not possible.

        `is_saved` says that the arrays have not changed since the last snapshot.
        """


@dataclass(slots=True)
class SavedParts:
    """The protected state of a loop: any number of buffers, with the functions that produce and restore them.

    Attributes
    ----------
    save
        Returns the buffers. Their number and sizes may change from one boundary to the next. Each buffer is compared
        with the one at the same index in the previous snapshot, and only the blocks that differ are stored and sent.
    load
        Restores the state from the buffers. Its second argument is True if they come from a checkpoint, which an
        earlier version of the program may have written.
    expect
        Called before a checkpoint is read, with the total size of its buffers, not counting the shared ones.
    shared
        Returns the indices of the buffers from the last `save` that are expected to be identical in all tasks.
    memory, shared_memory
        Set by the engine. `shared_memory` stays None in a job with one process.
    """

    save: Callable[[], Sequence[NDArray[Any] | bytes | DeviceMemory]]
    load: Callable[[Sequence[Stored], bool], None]
    expect: Callable[[int], None] = lambda nbytes: None
    shared: Callable[[], Collection[int]] = tuple
    memory: SnapshotMemory = field(default_factory=NoSnapshotMemory)
    shared_memory: SharedSnapshotMemory | None = None


class Framework:
    """Passed to `Task.init` to identify the task. The task may keep a reference to it.

    Attributes
    ----------
    task_id : int
        The id of this task, from 0 to ``num_tasks - 1``.
    num_tasks : int
        The number of tasks in the job.
    is_primary : bool
        True if this rank runs the task, False on its backups.

    Examples
    --------
    >>> import numpy as np
    >>> import taskgraph as tg
    >>> class Walker(tg.Task):
    ...     def init(self, framework):
    ...         self.speed = framework.task_id + 1
    ...         self.position = np.zeros(1)
    ...
    ...     def set_epoch(self, ctx, epoch):
    ...         ctx.compose(self.move)
    ...
    ...     def move(self, ins, outs):
    ...         self.position += self.speed
    >>> job = tg.Job("walker", num_tasks=2, epochs=3)
    >>> job.set_task_builder(lambda task_id: Walker())
    >>> job.start()
    0
    """

    def __init__(
        self,
        task_id: TaskId,
        num_tasks: int,
        is_primary: bool,
        shutdown: Callable[[int], None],
        find_replicated: FindReplicated | None = None,
        find_device: Callable[[], Any] = lambda: None,
    ) -> None:
        self._find_replicated, self._find_device = find_replicated, find_device
        self._replicated_states: dict[str, ReplicatedState] = {}
        self.task_id = task_id
        self.num_tasks = num_tasks
        self.is_primary = is_primary
        self._shutdown = shutdown
        self._open = True
        self._state: dict[str, NDArray[Any] | Saved] = {}
        self._returned: dict[str, tuple[object, int]] = {}  # with the number of attributes that the task had then
        self._names_of_attributes: dict[str, str] | None = None
        self._task: object = None  # set by the engine for the time of `init`
        self._numbers: set[str] = set()  # the names under which numbers and texts were protected
        self._objects: dict[str, object] = {}
        self._shared: set[str] = set()  # the names that were protected with ``shared=True``
        self._parts: SavedParts | None = None  # set by `tg.steps` and `tg.run`
        self._outside_epoch = OutsideEpoch(task_id, num_tasks, shutdown)  # `Task.ctx` between epochs
        self._context: Any = None  # set by the engine before it restores or runs the task

    @property
    def device(self) -> Any:
        """The device of this process, as `taskgraph.device` returns it."""
        return self._find_device()

    @cached_property
    def logger(self) -> logging.Logger:
        """The logger of this task, named ``taskgraph.task.<id>``."""
        return logging.getLogger(f"taskgraph.task.{self.task_id}")

    @overload
    def protect(self, name: str, array: _Object, *, copy: bool = True, shared: bool = False) -> _Object: ...
    @overload
    def protect(
        self, name: str, *, save: Callable[[], bytes], load: Callable[[bytes], None], shared: bool = False
    ) -> None: ...

    def protect(
        self,
        name: str,
        array: Any = None,
        *,
        copy: bool = True,
        save: Callable[[], bytes] | None = None,
        load: Callable[[bytes], None] | None = None,
        shared: bool = False,
    ) -> Any:
        """Give a name to a part of the state, and have it saved in each snapshot. Call it in `init`.

        The attributes of a task are saved without this call. Use it for the fastest snapshots of small arrays, for
        state that `init` does not reproduce, for an object of the driver that epochs change, and for ``save=``.

        Parameters
        ----------
        name
            Name of the state, unique within the task.
        array
            The state to protect. A NumPy array is copied, in the same memory layout, unless it is large and nothing
            else refers to it, as in ``protect("u", np.ones(n))``. Any other value is returned as it is, and saved along
            with everything it references.
        copy
            If False, protect an array itself. A list of numbers needs this too, to show that it is meant as a list.
        save, load
            An alternative to `array`: ``save()`` returns the state as bytes for a snapshot, and ``load(data)`` restores
            it. Both may use only protected state and attributes set by `init`.
        shared
            If True, this state is expected to be identical in all tasks between epochs, like the model in data-parallel
            training. Each host then stores one snapshot of it, and it is not sent to backups. Every task still computes
            on its own copy. Arrays are compared by digest, and any that differ are stored and sent as usual.

        Returns
        -------
        object
            The protected array, writable and contiguous, or the protected object. None for `save` and `load`.

        Raises
        ------
        UsageError
            The name is already in use, `protect` was called outside `init`, or the value is a list of numbers. An
            object that cannot be saved ends the job after `init` returns.
        """
        self._check_name(name)
        if not isinstance(shared, bool | np.bool_):
            raise UsageError(f"protect({name!r}) was given shared={shared!r:.60}: pass True or False")
        if shared:
            self._shared.add(name)
        if array is None:
            if not callable(save) or not callable(load):
                raise UsageError(f"protect({name!r}) needs an array, or both save= and load=")
            self._state[name] = Saved(save, load)
            return None
        if save is not None or load is not None:
            raise UsageError(f"protect({name!r}) was given an array and save= or load=: use one or the other")
        is_ours = is_temporary(array)
        if copy and _is_list_of_numbers(array):
            raise UsageError(
                f"protect({name!r}) was given a list of numbers: pass np.array(..., float) if you compute with it as "
                "an array, or copy=False to keep it a list"
            )
        if not copy or type(array) not in (np.ndarray, np.memmap) or array.dtype.hasobject:
            self._objects[name] = state = array
            self._numbers |= {name} if copy and isinstance(array, Number | np.generic | str) else set()
        elif (state := owner_of(np.asarray(array)) if is_ours else None) is not None:
            self._state[name] = state
        else:
            is_column_major = array.flags.f_contiguous and not array.flags.c_contiguous
            self._state[name] = state = np.array(array, order="F" if is_column_major else "C", copy=True, subok=False)
        self._returned[name] = state, len(getattr(self._task, "__dict__", ()))
        return state

    def replicated(self, name: str, build: Callable[[], _Object], *, among: Iterable[TaskId] | None = None) -> _Object:
        """Return protected state that all tasks have in common, and of which each process holds one copy.

        Tasks only read the object, and `Context.update` changes it. Call this in `init`, and keep the result in an
        attribute. Do not copy values out of the object in `init`: when a process takes over a task after a failure,
        `init` runs there with an object that earlier epochs have already updated.

        Parameters
        ----------
        name
            Name of the state, unique within the task.
        build
            Returns the object, which may be anything that `protect` accepts, except a plain number or text. It is
            called once in each process, with the global random number generators seeded from the job's seed and `name`.
        among
            The ids of the tasks that have the object, by default all. Each of them must pass the same group.

        Raises
        ------
        UsageError
            The name is already in use, this task is not in the group, or `replicated` was called outside `init`.
        """
        self._check_name(name, "replicated")
        if not callable(build) or (hasattr(build, "state_dict") and not isinstance(build, type)):
            raise UsageError(
                f"replicated({name!r}) was given a {type(build).__name__}: pass a function that builds the object, as "
                f"in framework.replicated({name!r}, lambda: ...)"
            )
        group = range(self.num_tasks) if among is None else checked_group("replicated", among, self.num_tasks)
        if self.task_id not in group:
            raise UsageError(
                f"replicated({name!r}) was called by task {self.task_id}, which is not in the group: add it to among="
            )
        assert self._find_replicated is not None
        state = self._replicated_states[name] = self._find_replicated(ReplicatedId(name, group), build)
        return cast("_Object", state.value)

    def shutdown(self, status: int = 0) -> None:
        """End the job after the current epoch, or after the first if called in `init`. See `Context.shutdown`."""
        self._shutdown(status)

    def _check_name(self, name: object, call: str = "protect") -> None:
        if not isinstance(name, str) or not name:
            raise UsageError(f"{call}: name={name!r} must be a non-empty str")
        if not self._open:
            raise UsageError(
                f"{call}({name!r}) was called after init: call it in init, so that backups have the state too"
            )
        if name in self._state or name in self._objects or name in self._replicated_states:
            raise UsageError(f"{call}({name!r}) was called twice by task {self.task_id}: use another name")

    def _take_objects(self) -> dict[str, object]:
        """Return the protected objects other than arrays, by name, and drop the references to them. Internal."""
        objects, self._objects = self._objects, {}
        return objects

    def _attribute_names(self) -> dict[str, str]:
        """Return the attribute to which `init` has assigned the result of each call of `protect`, by name. Internal.

        Equal numbers may be one object, so a number counts only under the same name, or in the next new attribute.
        """
        if self._names_of_attributes is None:
            attributes, self._names_of_attributes = dict(getattr(self._task, "__dict__", ())), {}
            for name, (value, count) in self._returned.items():
                others = () if name in self._numbers else attributes
                for one in (name, *list(attributes)[count : count + 1], *others):
                    if attributes.get(one) is value:
                        self._names_of_attributes.setdefault(name, one)
            self._task, self._returned = None, {}
        return self._names_of_attributes

    def _close_init(self) -> dict[str, NDArray[Any] | Saved]:
        """End `init`, and return the protected state in the order of declaration, each array as a view. Internal.

        A view keeps its shape and its type, whatever the task does to the array.
        """
        self._open = False
        self._attribute_names()
        state, self._state = self._state, {}
        return {name: value if isinstance(value, Saved) else value.view() for name, value in state.items()}


def _is_list_of_numbers(value: object, levels: int = 8) -> bool:
    """Return whether a value is a list of numbers, or of such lists."""
    is_filled = type(value) is list and bool(value)
    items = cast("list[Any]", value)
    return is_filled and levels > 0 and all(isinstance(x, Number) or _is_list_of_numbers(x, levels - 1) for x in items)
