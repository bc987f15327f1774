"""The `Framework` object, through which a task learns its id and declares the state that must survive failures.

The module also defines the interfaces between the engine and protected state that is more than a plain array. Higher
layers implement `SavedObjects` and `ReplicatedState` for graphs, and fill in `SavedParts` for loops. A snapshot is a
sequence of byte buffers, called its *parts*.
"""

from __future__ import annotations

import logging
import sys
from abc import ABC, abstractmethod
from collections import deque
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Literal, NamedTuple, Protocol, TypeAlias, TypeVar, cast, overload

import numpy as np
from numpy.typing import ArrayLike, NDArray

from taskgraph.core.tasks.collective import checked_group
from taskgraph.core.tasks.deques import is_used_as_deque
from taskgraph.core.tasks.device_memory import DeviceMemory
from taskgraph.core.tasks.own_context import OutsideEpoch
from taskgraph.core.tasks.replicated import UpdateCall
from taskgraph.core.tasks.temporaries import is_temporary, owner_of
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
    @abstractmethod
    def can_roll_back(self) -> bool:
        """Whether `load` can still restore the objects in place. If not, a rollback builds the task again."""

    def restored_in_place(self) -> Iterable[object]:
        """Return the objects, such as dicts and lists, whose items or attributes `load` resets to the saved ones."""
        return ()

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

    def samples(self) -> Mapping[str, tuple[object, str, bool]]:
        """Return the fields of a `taskgraph.core.snapshots.samples.Sample` of each value, by path."""
        return {path: (digest, "", False) for path, digest in self.digests().items()}


class ReplicatedState(SavedObjects):
    """An object that a group of tasks shares, with one copy per process.

    `taskgraph.graph.replicated` implements this.
    """

    id: ReplicatedId
    value: Any

    @abstractmethod
    def update(self, call: UpdateCall, ins: Sequence[Any], outs: Sequence[Any]) -> None:
        """See `taskgraph.core.tasks.replicated.Updatable`."""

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
    """Passed to `Task.init` to identify the task and protect its state. The task may keep a reference to it.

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
    ...         self.speed = framework.task_id + 1  # constant, so it needs no protection
    ...         self.position = framework.protect("position", np.zeros(1))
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
        self.find_replicated, self._find_device = find_replicated, find_device
        self.replicated_states: dict[str, ReplicatedState] = {}
        self.task_id = task_id
        self.num_tasks = num_tasks
        self.is_primary = is_primary
        self._shutdown = shutdown
        self._open = True
        self._state: dict[str, NDArray[Any] | Saved] = {}
        self._given: dict[str, ArrayLike] = {}
        self._objects: dict[str, object] = {}
        self.shared: set[str] = set()  # the names that were protected with ``shared=True``
        self.parts: SavedParts | None = None  # set by `tg.steps` and `tg.run`
        self.outside_epoch = OutsideEpoch(task_id, num_tasks, shutdown)  # `Task.ctx` between epochs

    @property
    def device(self) -> Any:
        """The device of this process, as `taskgraph.device` returns it."""
        return self._find_device()

    @cached_property
    def logger(self) -> logging.Logger:
        """The logger of this task, named ``taskgraph.task.<id>``."""
        return logging.getLogger(f"taskgraph.task.{self.task_id}")

    @overload
    def protect(
        self, name: str, array: NDArray[Any] | np.generic | complex, *, shared: bool = False
    ) -> NDArray[Any]: ...
    @overload
    def protect(self, name: str, array: _Object, *, copy: Literal[False], shared: bool = False) -> _Object: ...
    @overload
    def protect(self, name: str, array: object, *, shared: bool = False) -> Any: ...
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
        """Protect state against failures. Call it in `init`.

        Parameters
        ----------
        name
            Name of the state, unique within the task.
        array
            The state to protect. Arrays, strings, and anything else that NumPy can convert to a numeric array (except
            mappings and models) are copied into a new array with the same memory layout. Any other object that
            `taskgraph.steps` can save, such as a model, a dict, or a tuple of these, is protected as it is, along with
            everything it references. In both cases, keep the return value and modify it in place. A large array that
            nothing else refers to, as in ``protect("u", np.ones(n))``, is not copied. A deque stays one if the
            file of the call uses it as one, as in ``self.window.append(x)``.
        copy
            If False, protect the object itself even if NumPy could convert it to an array. Use this for a tensor, a
            list of numbers, or an empty list.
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
            The name is already in use, or `protect` was called outside `init`. An object that cannot be saved ends the
            job after `init` returns.
        """
        self._check_name(name)
        if not isinstance(shared, bool | np.bool_):
            raise UsageError(f"protect({name!r}) was given shared={shared!r:.60}: pass True or False")
        if shared:
            self.shared.add(name)
        if array is None:
            if not callable(save) or not callable(load):
                raise UsageError(f"protect({name!r}) needs an array, or both save= and load=")
            self._state[name] = Saved(save, load)
            return None
        if save is not None or load is not None:
            raise UsageError(f"protect({name!r}) was given an array and save= or load=: use one or the other")
        is_ours = is_temporary(array)
        stays = not copy or (isinstance(array, deque) and is_used_as_deque(sys._getframe(1)))
        given = None if stays else _as_plain_array(array)
        if given is None:
            self._objects[name] = array
            return array
        if is_ours and (owner := owner_of(given)) is not None:
            self._state[name] = owner
            return owner
        column_major = given.flags.f_contiguous and not given.flags.c_contiguous
        state: NDArray[Any] = np.array(given, order="F" if column_major else "C", copy=True, subok=False)
        self._state[name], self._given[name] = state, array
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
        assert self.find_replicated is not None
        state = self.replicated_states[name] = self.find_replicated(ReplicatedId(name, group), build)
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
        if name in self._state or name in self._objects or name in self.replicated_states:
            raise UsageError(f"{call}({name!r}) was called twice by task {self.task_id}: use another name")

    def take_objects(self) -> dict[str, object]:
        """Return the protected objects other than arrays, by name, and drop the references to them. Internal."""
        objects, self._objects = self._objects, {}
        return objects

    def close_init(self) -> dict[str, NDArray[Any] | Saved]:
        """End `init`, and return the protected state in the order of declaration, each array as a view. Internal.

        The engine keeps only the views, so the reference count of an array shows whether the task still uses it.
        """
        self._open = False
        state, self._state = self._state, {}
        return {name: value if isinstance(value, Saved) else value.view() for name, value in state.items()}

    def forget_given(self) -> dict[str, ArrayLike]:
        """Return the values that `protect` has copied into arrays, by name, and forget them. Internal."""
        given, self._given = self._given, {}
        return given


def _as_plain_array(value: Any) -> NDArray[Any] | None:
    """Return `value` as an array, or None if an array would not capture all of its state."""
    if isinstance(value, np.ndarray):
        is_plain = type(value) in (np.ndarray, np.memmap, np.recarray) and not value.dtype.hasobject
        return np.asarray(value) if is_plain else None
    try:
        array = np.asarray(value)
    # The items differ in shape, or a library refuses the conversion, which it may do with any type of exception.
    except Exception:
        return None
    # An empty container such as a deque is meant to be filled later, so it is protected as an object. An empty list
    # still becomes an array, because it may be the numeric data of a task that was assigned no rows.
    is_of_numbers = hasattr(value, "dtype") or isinstance(value, list | tuple | range)
    is_empty_container = array.shape == (0,) and not is_of_numbers
    if array.dtype.hasobject or is_empty_container or _array_loses_state(value, is_text=array.dtype.kind in "SU"):
        return None
    return array


def _array_loses_state(value: object, *, is_text: bool) -> bool:
    """Return whether converting `value` to an array loses state, in `value` itself or in a nested item.

    NumPy converts anything that looks like a sequence, but keeps only the keys of a mapping, or only the parameters of
    a model. `is_text` says that the resulting array holds strings.
    """
    if isinstance(value, str | bytes | complex | float | int | range | np.generic | np.ndarray):
        return False
    if isinstance(value, list | tuple | deque):
        return any(_array_loses_state(item, is_text=is_text) for item in value)
    return is_text or isinstance(value, Mapping) or hasattr(type(value), "state_dict")
