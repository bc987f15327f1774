"""Give each task its own values of the state outside its function, as each process of an MPI program would have.

That state consists of the variables of the program's modules and classes, and all objects reachable from them. The
tasks of a process share these objects, but each task has its own *content* of an object: the elements of an array, the
items of a container, or the attributes of an instance. Only one task runs at a time, so the contents are swapped in
place whenever another task gets its turn.

The *initial content* is what an object contained when the job began. A task that starts or restarts finds the initial
contents. An object is *private* if each task has its own content of it, and *shared* otherwise, as a read-only array
is. An object's `Kind` defines how its content is read and written.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any

import numpy as np

from taskgraph._native.state.checks import Seen, may_have_changed
from taskgraph._native.state.interpreter import exchange
from taskgraph.core.system.once import shared_logger
from taskgraph.data_classes import NamedTuple
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId
from taskgraph.state.objects.comparison import is_same
from taskgraph.state.objects.kinds import IDENTITIES, size_of_data
from taskgraph.state.objects.random_state import is_of_process
from taskgraph.state.registry.kind import Kind

log = shared_logger(__name__)

MOST_COPIED = 64 << 20
"""The size limit in bytes for private arrays. A larger array is shared, and no task may change it.

The limit does not apply to tensors that require gradients, or to objects with a registered kind (`Kind.is_given`).
"""


_MOVABLE_TYPES, _MIN_ITEMS_TO_MOVE = (dict, list), 100
"""A container of one of these types with at least this many items is swapped out whole, instead of being copied."""

_WARN_AFTER_S, _WARN_FRACTION = 1.0, 0.2
"""The user is warned once swapping has taken this many seconds in total, and this fraction of the elapsed time."""
_MIN_BYTES_TO_WARN = 1 << 14
"""The warning about swapping is omitted if the largest private object has fewer bytes than this."""

Contents = Mapping[str, tuple[type | None, Any]]
"""For each path: the class that the program has assigned to the object's ``__class__`` or None, and its content."""


class FirstContent(NamedTuple):
    """A private object and its initial content. `cls` is the class that the object had when the job began."""

    path: str
    value: Any
    cls: type
    kind: Kind
    content: Any

    def is_same(self) -> bool:
        """Return whether the object still has its initial class and content. If in doubt, return False."""
        return type(self.value) is self.cls and is_same(self.kind.content(self.value), self.content, self.kind.levels)

    @property
    def new_class(self) -> type | None:
        """The class that the program has assigned to the object's ``__class__``, or None if the class is unchanged."""
        return None if type(self.value) is self.cls else type(self.value)

    def names(self, differing: Container[str] = ()) -> tuple[dict[str, object], list[str], list[str]] | None:
        """Return how the variables of the object, such as a module or a class, differ from their initial values.

        Parameters
        ----------
        differing
            The paths of variables that count as assigned even if they have not changed.

        Returns
        -------
        tuple or None
            The assigned variables with their values, the names of the deleted variables, and the names of the variables
            that a restarted function assigns again by itself. None if the object's content does not consist of
            variables.
        """
        if not self.kind.has_names:
            return None
        now, before = self.kind.content(self.value), self.content
        assigned = {
            name: one
            for name, one in now.items()
            if self.path + name in differing or not is_same(one, before.get(name, _MISSING), 0)
        }
        # A stateless object that is created lazily, as in ``if pool is None: pool = ThreadPoolExecutor()``, need not
        # be saved: a restarted task finds None, and creates the object again.
        tools = [name for name, one in assigned.items() if before.get(name, 0) is None and _is_stateless(one)]
        lasting = {name: one for name, one in assigned.items() if name not in tools}
        return lasting, [name for name in before if name not in now], tools


_MISSING = object()


class PrivateValues:
    """The objects outside the function, and each task's own content of the private ones.

    Attributes
    ----------
    objects
        All known objects, private or shared, by path. A path denotes the corresponding object in every process.
    differing
        The paths of the objects and variables that differed between the processes when the job began. Set by `keep`.
    only_here
        The paths of the objects that some other process lacks. A snapshot cannot refer to such an object by its path,
        so it stores a copy.
    tensors
        The private tensors, each with its kind, by path.
    thread_locals
        The instances of `threading.local` among the objects.
    runs
        The task whose contents the objects currently hold, or None.
    add_new
        A hook that adds the objects created since its last call, such as loggers. It is called before each scan for
        changes.
    of_tasks
        A hook that filters the changed objects, and returns those that stay private. Its second argument is True if the
        objects are about to be saved in a snapshot.
    """

    def __init__(self) -> None:
        self.objects: dict[str, object] = {}
        self.differing: Container[str] = ()
        self.only_here: Collection[str] = ()
        self.thread_locals: list[threading.local] = []
        self._starts: list[FirstContent] = []
        self._differing: list[FirstContent] = []
        self._num_of_process = 0
        self._seen: list[Seen | None] = []  # a fast change detector for each object of `_starts`, in the same order
        # By an object's id: its index in `_starts` and `_seen`, or None if it is shared.
        self._places: dict[int, int | None] = {}
        self._of_tasks: dict[TaskId, Contents] = {}
        self.tensors: dict[str, tuple[Any, Kind]] = {}
        # For each task and path, a function that restores a tensor's hooks and version counter (`Kind.set_aside`).
        # The functions under the key None restore the initial ones.
        self._aside: dict[TaskId | None, dict[str, Callable[[], None]]] = {None: {}}
        self.runs: TaskId | None = None
        self.add_new: Callable[[], None] = lambda: None
        self.of_tasks: Callable[[list[FirstContent], bool], list[FirstContent]] = lambda changed, is_to_save: changed
        self._began = self._exchanged_s = 0.0
        self._has_warned = False

    def __contains__(self, value: object) -> bool:
        """Return whether `value` is private, that is, whether each task has its own content of it."""
        return self._places.get(id(value)) is not None

    def is_shared(self, value: object) -> bool:
        """Return whether `value` is a known object whose content all tasks share."""
        return id(value) in self._places and value not in self

    def add(self, objects: Iterable[tuple[str, object, Kind]], start: Any = None) -> None:
        """Add objects, each given with its path and kind. Objects that are already known are skipped.

        An object becomes private if its kind can copy its content, unless it is a large, read-only or memory-mapped
        array, or one of the process's global random number generators. Its initial content is `start` if that is given,
        and otherwise its current content.
        """
        for path, value, kind in objects:
            if id(value) in self._places:
                continue
            self.objects[path] = value  # keeps the object alive, so that its id is not reused
            self._places[id(value)] = None
            if isinstance(value, threading.local):
                self.thread_locals.append(value)
            if (
                kind.levels
                and (kind.is_given or _may_be_copied(value))
                and not (kind.has_hidden_state and is_of_process(value))
            ):
                self._places[id(value)] = len(self._starts)
                if kind.is_tensor:
                    self.tensors[path], self._aside[None][path] = (value, kind), kind.set_aside(value)
                self._starts.append(FirstContent(path, value, type(value), kind, start or kind.content(value)))
                self._seen.append(_seen(self._starts[-1]) if start is None or self._starts[-1].is_same() else None)

    def unused(self, path: str) -> str:
        """Return `path`, with primes appended until it is unique. Two functions or classes may have the same name."""
        while path in self.objects:
            path += "'"
        return path

    def leave_to_process(self, paths: Iterable[str]) -> None:
        """Make the objects at `paths` shared from now on. They keep their current contents."""
        for path in paths:
            place = self._places.get(id(self.objects.get(path)))
            if place is not None:
                self._places[id(self.objects[path])], self._seen[place] = None, _CONSTANT
                self._differing = [one for one in self._differing if one.path != path]

    def with_id(self, number: int) -> object:
        """Return the private object whose id is `number`, or None."""
        place = self._places.get(number)
        return None if place is None else self._starts[place].value

    def changed(self, *, is_to_save: bool = False) -> list[FirstContent]:
        """Return the private objects that no longer have their initial contents."""
        self.add_new()
        found = [
            one
            for one in map(self._starts.__getitem__, may_have_changed(self._seen))
            if type(one.value) in _MOVABLE_TYPES or not (one.kind.has(one.value, one.content) or one.is_same())
        ]
        return found and self.of_tasks(found, is_to_save)

    def to_save(self) -> list[FirstContent]:
        """Return the objects that a snapshot must save.

        These are the changed objects, except those that a restarted function changes again by itself, and the objects
        whose initial contents differed between the processes.
        """
        found = [one for one in self.changed(is_to_save=True) if not one.kind.is_made_again]
        if self.differing:
            known = {one.path for one in found}
            found += [one for one in self._differing if one.path not in known]
        return found

    def begin_program(self) -> None:
        """Count all objects that are added from now on as the program's. Earlier ones are process-wide state."""
        self._num_of_process = len(self._starts)

    def of_program(self) -> list[FirstContent]:
        """Return the private objects that were added after `begin_program`."""
        return self._starts[self._num_of_process :]

    def keep(self, differing: Container[str], only_here: Collection[str]) -> None:
        """Set the attributes `differing` and `only_here`.

        Snapshots then include the differing objects and variables even if they are unchanged, so that a task keeps
        their values when it moves to another process.
        """
        self.differing, self.only_here = differing, only_here
        for one in self.of_program():
            names = one.content if one.kind.has_names else ()
            if one.path in differing or any(one.path + name in differing for name in names):
                self._differing.append(one)

    def _start_of(self, value: object) -> FirstContent | None:
        place = self._places.get(id(value))
        return None if place is None else self._starts[place]

    def at_start(self, path: str) -> Any:
        """Return the initial content of the object at `path`, or None if the object is not private."""
        start = self._start_of(self.objects.get(path))
        return start and start.content

    def content_of(self, path: str) -> Any:
        """Return the current content of the object at `path`, or None if the object is not private."""
        start = self._start_of(self.objects[path])
        return start and start.kind.content(start.value)

    def differs(self, path: str, content: Any) -> bool:
        """Return whether the object at `path` is private, and has another content now."""
        start = self._start_of(self.objects[path])
        return start is not None and not is_same(start.kind.content(start.value), content, start.kind.levels)

    def is_untouched(self, path: str, content: Any) -> bool:
        """Return whether `content` is the initial one of the object at `path`, and no waiting task has another."""
        start = self._start_of(self.objects[path])
        is_first = start is not None and is_same(content, start.content, start.kind.levels)
        return is_first and not any(path in contents for contents in list(self._of_tasks.values()))

    def variables_at_start(self, module: object) -> Mapping[str, Any] | None:
        """Return the variables that `module` had when the job began, or None if the module is not private."""
        start = self._start_of(module)
        return None if start is None else start.content

    def names_at_start(self, names: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return a module's namespace `names`, with the values that its variables had when the job began."""
        start = self._start_of(sys.modules.get(str(names.get("__name__"))))
        return names if start is None else {**names, **start.content}

    def let_run(self, task: TaskId) -> None:
        """Swap out the contents of the running task, and swap in those of `task`. A new task gets the initial ones."""
        if task == self.runs:
            return
        start = time.perf_counter()
        changed = self.changed()
        if self.runs is not None:
            self._of_tasks[self.runs] = {one.path: (one.new_class, _swap_out(one)) for one in changed}
            if self.tensors:
                self._aside[self.runs] = {path: kind.set_aside(one) for path, (one, kind) in self.tensors.items()}
        self._put(self._of_tasks.pop(task, {}), changed)
        for restore in (self._aside[None] | self._aside.pop(task, {})).values():
            restore()
        self.runs = task
        self._warn_if_slow(start)

    def _warn_if_slow(self, start: float) -> None:
        """Warn once if swapping slows the program down. `start` is the time at which the latest swap began."""
        now = time.perf_counter()
        self._began = self._began or start
        self._exchanged_s += now - start
        if (
            self._exchanged_s < _WARN_AFTER_S
            or self._exchanged_s < _WARN_FRACTION * (now - self._began)
            or self._has_warned
        ):
            return
        self._has_warned = True
        largest = max(self._starts, key=lambda one: max(sys.getsizeof(one.value), size_of_data(one.value)))
        if max(sys.getsizeof(largest.value), size_of_data(largest.value)) < _MIN_BYTES_TO_WARN:
            return  # the cost comes from frequent task switches, and not from a large object
        log.warning(
            "%.0f %% of the time is spent swapping module-level data between the tasks of this process, such as %s: "
            "create or load it in the function, or make an array read-only with array.flags.writeable = False",
            100 * self._exchanged_s / (now - self._began), largest.path,
        )  # fmt: skip

    def contents(self) -> dict[str, Any]:
        """Return the current contents of the changed objects, by path."""
        return {one.path: one.kind.content(one.value) for one in self.changed()}

    def changed_since(self, before: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
        """Return the old and new content of each object that has changed since `contents` returned `before`."""
        found = {}
        for one in self.changed():
            then, now = before.get(one.path, one.content), one.kind.content(one.value)
            if not is_same(then, now, one.kind.levels):
                found[one.path] = then, now
        return found

    def repeat(self, path: str, before: Any, after: Any) -> None:
        """Apply another task's change, from `before` to `after`, to the running task's content of the object at `path`.

        If the running task has changed the object too, the two changes are merged.
        """
        start = self._start_of(self.objects[path])
        if start is None:  # the object has become shared in the meantime
            return
        now = start.kind.content(start.value)
        start.kind.fill(start.value, after if is_same(now, before, start.kind.levels) else _merged(now, before, after))

    def can_repeat(self, path: str, before: Any, after: Any) -> bool:
        """Return whether `repeat` is surely right. A number may have been counted up, and not all contents merge."""
        if not self.differs(path, before):
            return True
        if isinstance(now := self.content_of(path), dict):
            numbers = (name for name, one in after.items() if type(one) in (int, float) and one is not before.get(name))
            return all(now.get(name) is before.get(name) for name in numbers)
        return _merged(now, before, after) is not after

    def start_again(self, task: TaskId) -> None:
        """Discard the contents of `task`, so that it finds the initial contents when it next runs."""
        self._of_tasks.pop(task, None)
        self._aside.pop(task, None)
        if self.runs == task:
            self.runs = None

    def fill(self, contents: Contents) -> None:
        """Restore saved `contents` in place. The other objects of `to_save` get their initial contents back."""
        self._put(contents, self.to_save())

    def _put(self, contents: Contents, changed: list[FirstContent]) -> None:
        """Write `contents` into their objects, and reset the other objects in `changed` to their initial contents."""
        others = [start for path in contents if (start := self._start_of(self.objects[path]))]
        for one in sorted({one.path: one for one in changed + others}.values(), key=lambda one: one.kind.order):
            cls, content = contents.get(one.path, (None, one.content))
            try:
                if type(one.value) is not (cls or one.cls):
                    one.value.__class__ = cls or one.cls
                if type(content) is _Taken:
                    exchange(one.value, content.container)
                else:
                    one.kind.fill(one.value, content)
            except Exception as error:
                raise UsageError(
                    f"{one.path} is defined outside the function, and cannot be restored: {error}. Create it inside "
                    "the function"
                ) from error


class _Taken(NamedTuple):
    """The content of a large container, which was moved into another container while its task does not run."""

    container: Any


def _swap_out(start: FirstContent) -> Any:
    """Return an object's content, to swap it out. A large dict or list is emptied, since copying it would be slow."""
    value = start.value
    if type(value) in _MOVABLE_TYPES and len(value) >= _MIN_ITEMS_TO_MOVE:
        empty = type(value)()
        with suppress(TypeError):  # an object's `__dict__` cannot be exchanged, so it is copied
            exchange(value, empty)
            return _Taken(empty)
    return start.kind.content(value)


def _merged(now: Any, before: Any, after: Any) -> Any:
    """Return the content `now`, plus the attributes, items or elements that were set between `before` and `after`.

    Contents of other forms cannot be merged, and the result is then `after`.
    """
    if isinstance(now, dict):
        return now | {name: one for name, one in after.items() if name not in before or before[name] is not one}
    if isinstance(now, tuple) and len(now) == 3 and isinstance(now[1], list):  # the content of a dictionary
        items = _merged(*(dict(zip(keys, values, strict=True)) for keys, values, _ in (now, before, after)))
        return list(items), list(items.values()), now[2]
    if isinstance(now, tuple) and len(now) == 2 and isinstance(now[0], list):  # the content of a list
        return now[0] + after[0][len(before[0]) :], now[1]
    return after


_CONSTANT = Seen([])
"""A change detector that never reports a change."""


def _seen(start: FirstContent) -> Seen | None:
    """Return a fast change detector for an object, or None if its content must be compared in full."""
    value, kind = start.value, start.kind
    if kind.is_given:
        return None
    if type(value) is np.ndarray and start.content is None:
        return _CONSTANT  # a view: its content belongs to another array
    if type(value) is np.ndarray and start.content and not value.dtype.hasobject:
        return None if start.content[0] is None else Seen(value, start.content[0])
    items = kind.items(value)
    return items if isinstance(items, Seen | None) else Seen(items)


def _is_stateless(value: object) -> bool:
    """Return whether `value` has no state that needs restoring, as is true of an executor or a logger."""
    types_: tuple[Any, ...] = IDENTITIES
    return isinstance(value, types_) and not isinstance(value, ContextVar)


def _may_be_copied(value: Any) -> bool:
    """Return whether `value` may be copied for each task. Large, read-only and memory-mapped arrays are not."""
    if isinstance(value, np.ndarray) and (not value.flags.writeable or isinstance(value, np.memmap)):
        return False
    # Training changes a tensor that requires gradients, so each task needs its own content, whatever its size.
    return size_of_data(value) <= MOST_COPIED or bool(getattr(value, "requires_grad", False))
