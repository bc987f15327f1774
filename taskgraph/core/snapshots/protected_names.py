"""Track the names by which a task refers to its protected arrays, and check them after every epoch.

``self.w = self.w + x`` binds the name to a new array, which snapshots do not contain. The result is then right only
until a rank dies. So a name that refers to a protected array when `init` returns must refer to it at every boundary.

An array may also have a second name, such as ``self.current``, which refers to one protected array in this epoch and to
another in the next. That is safe only if each epoch sets the name before it reads it, because a failure resets the name
to what `init` assigned. We cannot see that order. So if a second name was assigned another object, we delete it at the
boundary. A task that relies on the old value then fails at once, instead of only after a failure.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from types import FunctionType, MemberDescriptorType, MethodType, ModuleType
from typing import Any, NamedTuple

import numpy as np
from numpy.typing import NDArray

from taskgraph._native.tasks.bindings import Bindings, first_changed, is_referred_to
from taskgraph.errors import UsageError
from taskgraph.ids import Epoch, TaskId

_MOST = 10_000
"""The most objects of a task that are searched. Arrays that the search misses are checked by reference count."""

_WIDEST = 1_000
"""Length of the longest list or dict that is searched."""

_CONTAINERS = (dict, list, tuple)
_DATA = (type(None), int, float, complex, str, bytes, bytearray, np.generic, np.dtype)
_CODE = (type, ModuleType, FunctionType, MethodType, logging.Logger)
_CLOSED = (*_DATA, *_CODE)
"""Types that are not searched."""

_NOTHING = object()


class Step(NamedTuple):
    """A reference from one object to another: an attribute or an item."""

    is_item: bool
    key: Any

    def follow(self, owner: Any) -> Any:
        """Return the object that `owner` refers to, or `_NOTHING`."""
        try:
            if isinstance(owner, dict):
                return dict.get(owner, self.key, _NOTHING)
            return owner[self.key] if self.is_item else getattr(owner, self.key)
        except Exception:  # the attribute or item is gone, or a property of user code has raised an error
            return _NOTHING

    def set(self, owner: Any, value: object) -> None:
        """Make `owner` refer to `value`."""
        if self.is_item:
            owner[self.key] = value
        else:
            setattr(owner, self.key, value)

    def __str__(self) -> str:
        return f"[{self.key!r}]" if self.is_item else f".{self.key}"


class ProtectedName(NamedTuple):
    """A path from a task to a protected array, or to a view of one.

    Attributes
    ----------
    state
        The name under which the array is protected.
    """

    path: tuple[Step, ...]
    state: str
    array: NDArray[Any]

    def look_up(self, task: object) -> Any:
        """Return the object that has this name now."""
        found = task
        for step in self.path:
            found = step.follow(found)
        return found

    @property
    def is_view(self) -> bool:
        """True if this is the name of a view."""
        return self.array.base is not None

    def __str__(self) -> str:
        return "self" + "".join(map(str, self.path))


class ProtectedNames:
    """The names of one task's protected arrays.

    Parameters
    ----------
    state
        The protected state, which has a view of each array. Nothing else in the framework may refer to the array
        itself, since its reference count shows whether the task still does.
    given
        The arrays that `protect` was called with, by name.
    saved
        The task's protected objects, and the objects within them. They are not searched, because a restore resets their
        references anyway.

    Attributes
    ----------
    bindings
        The references that compiled code compares after every epoch. `settle` must be called if they have changed,
        which is always the case after the first epoch.

    Raises
    ------
    UsageError
        The task has not kept the array that `protect` returned.
    """

    def __init__(
        self, task_id: TaskId, task: object, state: Mapping[str, Any], given: Mapping[str, Any], saved: Iterable[object]
    ) -> None:
        self._id = task_id
        self._task = task
        self._views = {name: value for name, value in state.items() if isinstance(value, np.ndarray)}
        self._state_of = {id(view.base): name for name, view in self._views.items()}
        self._deleted: dict[str, ProtectedName] = {}
        self._lists = {name: type(value) for name, value in given.items() if type(value) in (list, deque)}
        self._numbers = {name for name, value in given.items() if isinstance(value, int | float | complex | np.number)}
        for name, view in self._views.items():
            if not is_referred_to(view):
                raise self._dropped(name, given.get(name))
        names = [
            ProtectedName(path, self._state_of[id(_owner_of(array))], array)
            for path, array in (_arrays_of(task, saved) if self._views else ())
            if id(_owner_of(array)) in self._state_of
        ]
        self._names = [name for name in names if name.look_up(task) is name.array]
        self._first = {
            state: min(known, key=lambda name: (name.is_view, name.path != (Step(False, name.state),)))
            for state in self._views
            if (known := [name for name in self._names if name.state == state])
        }
        self.bindings = Bindings(self._views.values())
        self._links = self._current_links()

    @property
    def _are_as_settled(self) -> bool:
        """Whether all names and arrays are as they were when `init` or `settle` returned. This is quick."""
        bindings = Bindings(self._views.values())
        bindings.links = self._links
        return first_changed([bindings]) < 0

    def _check_memory(self) -> None:
        """Check that every protected array has its original memory, shape and type. Raises UsageError if not."""
        for name, view in self._views.items():
            array = view.base
            assert isinstance(array, np.ndarray)
            if (array.ctypes.data, array.shape, array.dtype) != (view.ctypes.data, view.shape, view.dtype):
                raise UsageError(
                    f"the protected array {name!r} of task {self._id} was changed in place from {view.dtype}"
                    f"{list(view.shape)} to {array.dtype}{list(array.shape)}: it must keep the shape and the type that "
                    "it has in init. For state that grows, use save= and load="
                )

    def settle(self, epoch: Epoch) -> None:
        """Check the names that changed in an epoch, and delete second names that were assigned another object.

        Raises
        ------
        UsageError
            A protected array has lost a name that it must keep, or its shape or type was changed in place.
        """
        if self._are_as_settled:
            self.bindings.links = self._links
            return
        self._check_memory()
        for state, view in self._views.items():
            if not is_referred_to(view):
                raise UsageError(
                    f"task {self._id} no longer refers to the protected array {state!r} after epoch {epoch}: only the "
                    "array that protect returned survives a failure. Write into it, as in x[:] = ..., instead of "
                    "assigning a new array to x"
                )
        kept: list[ProtectedName] = []
        changed: list[tuple[ProtectedName, Any]] = []
        for name in self._names:
            now = name.look_up(self._task)
            if _is_same(now, name.array):
                kept.append(name)
            else:
                changed.append((name, now))
        lasting = {name.state for name in kept if name.is_view <= self._first[name.state].is_view}
        for name, now in changed:
            if name.state not in lasting or not self._set_aside(name, now):
                raise self._lost(name, now, epoch)
        self._links = self.bindings.links = self._current_links()

    def put_back(self) -> None:
        """Reset names to what they referred to at the last boundary: an interrupted epoch may have changed them.

        Raises
        ------
        UsageError
            The shape or type of a protected array was changed in place.
        """
        if self._are_as_settled:
            return
        self._check_memory()
        for owner, key, value in self._links:
            step = Step(isinstance(owner, dict | list), key)
            if value is not None and step.follow(owner) is not value:
                step.set(owner, value)

    def explain(self, attribute: str, since: Epoch) -> str | None:
        """Return an explanation for a missing attribute if we deleted it or a recovery lost it, otherwise None.

        Parameters
        ----------
        since
            The first epoch of the task that this rank has run.
        """
        name = self._deleted.get(attribute)
        if name is None and since == 0:
            return None
        if name is None:
            return (
                f"task {self._id} has no self.{attribute} on this rank, which has run it only since epoch {since}: "
                "attributes that are read in exit, committed or compute must be protected, set by init, or set in the "
                "same epoch"
            )
        return (
            f"task {self._id} reads {name}, which was {self._described(name)} when init returned and was then assigned "
            f"another object: a failure would undo that assignment. Write into the array, as in {_written(name)}, or "
            f"set {name} in each epoch before reading it"
        )

    def of_empty_lists(self) -> list[ProtectedName]:
        """Return the names of the arrays that `protect` has made of empty lists."""
        return [name for name in self._names if name.state in self._lists and not self._views[name.state].size]

    def of_numbers(self) -> list[ProtectedName]:
        """Return one name for each array that `protect` has made from a number."""
        return [name for state, name in self._first.items() if state in self._numbers and not name.is_view]

    def explain_array(self, array: object, attribute: str) -> str | None:
        """Explain why a protected array lacks a method of the list or deque that it was made from, or return None."""
        state = self._protected(array) or ""
        if (cls := self._lists.get(state)) is None or not hasattr(cls, attribute):
            return None
        kind, value = cls.__name__, "[...]" if cls is list else "..."
        return (
            f"task {self._id} calls {attribute} on the protected {state!r}, but protect has turned that {kind} into "
            f"an array. To keep it a {kind}, write framework.protect({state!r}, {value}, copy=False)"
        )

    def _set_aside(self, name: ProtectedName, now: Any) -> bool:
        """Delete a changed name if it is only a second name. Return False if the change is an error."""
        if now is _NOTHING:
            return True
        attribute = name.path[0]
        if len(name.path) > 1 or (name is self._first[name.state] and self._protected(now) is None):
            return False
        delattr(self._task, attribute.key)
        if attribute.follow(self._task) is not _NOTHING:  # the class has a default, which would hide the deletion
            return False
        self._deleted[attribute.key] = name
        return True

    def _protected(self, value: Any) -> str | None:
        """Return the name of the protected array that `value` is, or is a view of."""
        return self._state_of.get(id(_owner_of(value))) if isinstance(value, np.ndarray) else None

    def _described(self, name: ProtectedName) -> str:
        return f"{'a view of ' if name.is_view else ''}the protected array {name.state!r}"

    def _current_links(self) -> list[tuple[Any, Any, Any]]:
        """Return all references on the paths to the arrays, starting with those nearest the task (`Bindings.links`)."""
        links = {}
        for name in self._names:
            owner = self._task
            for step in name.path:
                value = step.follow(owner)
                if value is _NOTHING:
                    value = None
                if not isinstance(owner, tuple):
                    links[id(owner), step] = (owner, step.key, value)
                owner = value
        return list(links.values())

    def _lost(self, name: ProtectedName, now: Any, epoch: Epoch) -> UsageError:
        """Return the error for a name that no longer refers to its protected array."""
        other = self._protected(now)
        lead = (
            f"{name} of task {self._id} was {self._described(name)} when init returned, and after epoch {epoch} it is "
        )
        if other is not None and other != name.state and other in self._first:
            return UsageError(
                f"{lead}{other!r}: a failure would undo that. Copy the values, as in {_written(name)}, or choose the "
                f"array in set_epoch by the epoch, as in ({name}, {self._first[other]})[epoch % 2]"
            )
        how = f"Write into it, as in {_written(name)}, instead of assigning another object to the name"
        if isinstance(now, np.ndarray) and now.shape != name.array.shape:
            how += ". For state that grows, protect a list with copy=False, or use save= and load="
        elif len(name.path) > 1 and not name.path[-1].is_item:
            how += ". If a library does this, protect the library's object with save= and load="
        is_now = "gone" if now is _NOTHING else "something else"
        return UsageError(f"{lead}{is_now}: only the array that protect returned survives a failure. {how}")

    def _dropped(self, state: str, given: Any) -> UsageError:
        """Return the error for a task that has not kept the array that `protect` returned."""
        paths = (path for path, array in _arrays_of(self._task) if array is given)
        holder = next(paths, None)
        name = "self" + "".join(map(str, holder or (Step(False, state),)))
        return UsageError(
            f"task {self._id} did not keep the array that protect({state!r}) returned, and only that array is "
            f"protected: write {name} = framework.protect({state!r}, {name if holder else '...'})"
        )


def _written(name: ProtectedName) -> str:
    """Return the statement that writes into an array in place."""
    return f"{name}[{'...' if name.array.ndim == 0 else ':'}] = ..."


def _is_same(now: Any, array: NDArray[Any]) -> bool:
    """Return True if `now` is `array` itself, or a view of the same memory with the same layout."""
    return now is array or (
        isinstance(now, np.ndarray)
        and (now.ctypes.data, now.shape, now.strides, now.dtype)
        == (array.ctypes.data, array.shape, array.strides, array.dtype)
    )


def _owner_of(array: NDArray[Any]) -> NDArray[Any]:
    """Return the array that owns the memory of a view, or the array itself if it is not a view."""
    while isinstance(array.base, np.ndarray):
        array = array.base
    return array


def _arrays_of(task: object, skipped: Iterable[object] = ()) -> Iterator[tuple[tuple[Step, ...], NDArray[Any]]]:
    """Yield the arrays that can be reached from a task and the paths to them, the shortest first."""
    seen, closed = {id(task)}, set(map(id, skipped))
    near: deque[tuple[tuple[Step, ...], Any]] = deque([((), task)])
    while near and len(seen) < _MOST:
        path, owner = near.popleft()
        is_item = isinstance(owner, _CONTAINERS)
        for key, value in _parts_of(owner):
            if isinstance(value, np.ndarray):
                yield (*path, Step(is_item, key)), value
            elif id(value) not in seen and id(value) not in closed and not isinstance(value, _CLOSED):
                seen.add(id(value))
                near.append(((*path, Step(is_item, key)), value))


def _parts_of(owner: Any) -> Iterable[tuple[Any, Any]]:
    """Return the items or the attributes of an object, without calling user code."""
    if isinstance(owner, _CONTAINERS):
        if len(owner) > _WIDEST:
            return ()
        return list(owner.items() if isinstance(owner, dict) else enumerate(owner))  # a copy: threads may add items
    kind: type = type(owner)
    if kind.__module__.startswith("taskgraph."):  # references that the framework holds are not names of the task
        return ()
    return [*[(step.key, step.follow(owner)) for step in _slots_of(kind)], *getattr(owner, "__dict__", {}).items()]


@lru_cache(256)
def _slots_of(kind: type) -> tuple[Step, ...]:
    """Return the attributes that a class defines with ``__slots__``."""
    return tuple(
        Step(False, name)
        for one in kind.__mro__
        if "__slots__" in vars(one)
        for name, slot in vars(one).items()
        if type(slot) is MemberDescriptorType
    )
