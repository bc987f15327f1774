"""Give each task its own values of what lies outside of its function, as each process of an MPI program has them.

These are the variables of the program's modules and classes, and all objects that they lead to. The tasks of a process
share the objects, but not what these contain: that is exchanged when another task runs. A task that starts again finds
what was there when the job began.
"""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Callable, Collection, Container, Iterable, Mapping
from contextlib import suppress
from contextvars import ContextVar
from typing import Any, NamedTuple

import numpy as np

from taskgraph._native.state.interpreter import exchange
from taskgraph._native.state.objects import Seen, may_have_changed
from taskgraph.core.system.once import shared_logger
from taskgraph.errors import UsageError
from taskgraph.ids import TaskId
from taskgraph.state.comparison import is_same
from taskgraph.state.kind import Kind
from taskgraph.state.kinds import IDENTITIES, size_of_data
from taskgraph.state.random_state import is_of_process

log = shared_logger(__name__)

MOST_COPIED = 64 << 20
"""An array with more bytes stays as it is. No task may change it."""


_PLAIN, _MANY = (dict, list), 100
"""Containers with this number of items are exchanged as a whole."""

_LONG_S, _MUCH = 1.0, 0.2
"""If exchanges have taken more seconds, and a larger part of the time, the user is told how to avoid them."""
_WORTH_MOVING = 1 << 14
"""No object with fewer bytes is named then."""

Contents = Mapping[str, tuple[type | None, Any]]
"""The content of objects, by path, and the class that the program has given them by ``__class__``, or None."""


class FirstContent(NamedTuple):
    """An object, and what it contained when the job began."""

    path: str
    value: Any
    cls: type
    kind: Kind
    content: Any

    def is_same(self) -> bool:
        """Return whether the object still contains that. If in doubt, it does not."""
        return type(self.value) is self.cls and is_same(self.kind.content(self.value), self.content, self.kind.levels)

    @property
    def new_class(self) -> type | None:
        """The class that the program has given to the object, or None."""
        return None if type(self.value) is self.cls else type(self.value)

    def names(self, differing: Container[str] = ()) -> tuple[dict[str, object], list[str], list[str]] | None:
        """Return the variables that were assigned, those that were deleted, and those that the function makes again.

        Variables with a path in `differing` count as assigned. None: it has no variables.
        """
        if not self.kind.has_names:
            return None
        now, before = self.kind.content(self.value), self.content
        assigned = {
            name: one
            for name, one in now.items()
            if self.path + name in differing or not is_same(one, before.get(name, _MISSING), 0)
        }
        # After ``if pool is None: pool = ThreadPoolExecutor()`` a restarted task does the same again.
        tools = [name for name, one in assigned.items() if before.get(name, 0) is None and _is_tool(one)]
        lasting = {name: one for name, one in assigned.items() if name not in tools}
        return lasting, [name for name in before if name not in now], tools


_MISSING = object()


class PrivateValues:
    """What the tasks of a process have outside of their functions.

    Attributes
    ----------
    objects
        All objects that tasks share, by path. They are the same in each process.
    differing
        The paths of what was not the same in each process when the job began (`keep`).
    only_here
        The paths of the objects that another process lacks. A snapshot cannot refer to them, so it has copies.
    tensors
        The tensors of which each task has its own content, each with its kind, by path.
    thread_locals
        The objects that have other values in each thread.
    runs
        The task that runs.
    add_new
        Adds the objects that were made since the last call. Called before each look at all objects.
    of_tasks
        Returns those of the changed objects that belong to tasks, given whether they are about to be saved.
    """

    def __init__(self) -> None:
        self.objects: dict[str, object] = {}
        self.differing: Container[str] = ()
        self.only_here: Collection[str] = ()
        self.thread_locals: list[threading.local] = []
        self._starts: list[FirstContent] = []
        self._differing: list[FirstContent] = []
        self._num_of_process = 0
        self._seen: list[Seen | None] = []  # in the same order
        self._places: dict[int, int | None] = {}  # where an object lies in both lists, by its id
        self._of_tasks: dict[TaskId, Contents] = {}
        self.tensors: dict[str, tuple[Any, Kind]] = {}
        self._aside: dict[TaskId | None, dict[str, Callable[[], None]]] = {None: {}}  # None: when the job began
        self.runs: TaskId | None = None
        self.add_new: Callable[[], None] = lambda: None
        self.of_tasks: Callable[[list[FirstContent], bool], list[FirstContent]] = lambda changed, is_to_save: changed
        self._began = self._exchanged_s = 0.0
        self._has_warned = False

    def __contains__(self, value: object) -> bool:
        """Return whether each task has its own content of an object."""
        return self._places.get(id(value)) is not None

    def is_shared(self, value: object) -> bool:
        """Return whether all tasks have the same object with the same content."""
        return id(value) in self._places and value not in self

    def add(self, objects: Iterable[tuple[str, object, Kind]], start: Any = None) -> None:
        """Add objects, given with their paths. They began with what they contain now, or with `start`."""
        for path, value, kind in objects:
            if id(value) in self._places:
                continue
            self.objects[path] = value  # it stays alive, so that no id is used twice
            self._places[id(value)] = None
            if isinstance(value, threading.local):
                self.thread_locals.append(value)
            if (
                kind.levels
                and (kind.is_given or _is_small(value))
                and not (kind.has_hidden_state and is_of_process(value))
            ):
                self._places[id(value)] = len(self._starts)
                if kind.is_tensor:
                    self.tensors[path], self._aside[None][path] = (value, kind), kind.set_aside(value)
                self._starts.append(FirstContent(path, value, type(value), kind, start or kind.content(value)))
                self._seen.append(_seen(self._starts[-1]) if start is None or self._starts[-1].is_same() else None)

    def unused(self, path: str) -> str:
        """Return a path that no object has yet. Two functions or classes may have the same name."""
        while path in self.objects:
            path += "'"
        return path

    def leave_to_process(self, paths: Iterable[str]) -> None:
        """Let all tasks share some objects from now on, as they are."""
        for path in paths:
            place = self._places.get(id(self.objects.get(path)))
            if place is not None:
                self._places[id(self.objects[path])], self._seen[place] = None, _CONSTANT
                self._differing = [one for one in self._differing if one.path != path]

    def with_id(self, number: int) -> object:
        """Return the object of which each task has its own content, given its id, or None."""
        place = self._places.get(number)
        return None if place is None else self._starts[place].value

    def changed(self, *, is_to_save: bool = False) -> list[FirstContent]:
        """Return the objects that no longer contain what they did when the job began."""
        self.add_new()
        found = [
            one
            for one in map(self._starts.__getitem__, may_have_changed(self._seen))
            if type(one.value) in _PLAIN or not (one.kind.has(one.value, one.content) or one.is_same())
        ]
        return found and self.of_tasks(found, is_to_save)

    def to_save(self) -> list[FirstContent]:
        """Return those of `changed` that a restarted function would not change again, and the differing ones."""
        found = [one for one in self.changed(is_to_save=True) if not one.kind.is_made_again]
        if self.differing:
            known = {one.path for one in found}
            found += [one for one in self._differing if one.path not in known]
        return found

    def begin_program(self) -> None:
        """Let all objects that are added from now on belong to the program, and not to the process."""
        self._num_of_process = len(self._starts)

    def of_program(self) -> list[FirstContent]:
        """Return the objects that do not belong to the process."""
        return self._starts[self._num_of_process :]

    def keep(self, differing: Container[str], only_here: Collection[str]) -> None:
        """Let tasks take along objects and variables, given by path, when they move to another process."""
        self.differing, self.only_here = differing, only_here
        for one in self.of_program():
            names = one.content if one.kind.has_names else ()
            if one.path in differing or any(one.path + name in differing for name in names):
                self._differing.append(one)

    def _start_of(self, value: object) -> FirstContent | None:
        place = self._places.get(id(value))
        return None if place is None else self._starts[place]

    def at_start(self, path: str) -> Any:
        """Return what an object contained when the job began. None: tasks have no own content of it."""
        start = self._start_of(self.objects.get(path))
        return start and start.content

    def content_of(self, path: str) -> Any:
        """Return what an object contains now."""
        start = self._start_of(self.objects[path])
        return start and start.kind.content(start.value)

    def variables_at_start(self, module: object) -> Mapping[str, Any] | None:
        """Return the variables that a module had when the job began. None: tasks have no own values of them."""
        start = self._start_of(module)
        return None if start is None else start.content

    def names_at_start(self, names: Mapping[str, Any]) -> Mapping[str, Any]:
        """Return the attributes of a module as they were when the job began."""
        start = self._start_of(sys.modules.get(str(names.get("__name__"))))
        return names if start is None else {**names, **start.content}

    def let_run(self, task: TaskId) -> None:
        """Let the objects contain what a task has left there, or what they contained when the job began."""
        if task == self.runs:
            return
        start = time.perf_counter()
        changed = self.changed()
        if self.runs is not None:
            self._of_tasks[self.runs] = {one.path: (one.new_class, _taken_from(one)) for one in changed}
            if self.tensors:
                self._aside[self.runs] = {path: kind.set_aside(one) for path, (one, kind) in self.tensors.items()}
        self._put(self._of_tasks.pop(task, {}), changed)
        for restore in (self._aside[None] | self._aside.pop(task, {})).values():
            restore()
        self.runs = task
        self._look_at_costs(start)

    def _look_at_costs(self, start: float) -> None:
        """Tell the user once if the exchanges slow the program down, given when the last one has started."""
        now = time.perf_counter()
        self._began = self._began or start
        self._exchanged_s += now - start
        if self._exchanged_s < _LONG_S or self._exchanged_s < _MUCH * (now - self._began) or self._has_warned:
            return
        self._has_warned = True
        largest = max(self._starts, key=lambda one: max(sys.getsizeof(one.value), size_of_data(one.value)))
        if max(sys.getsizeof(largest.value), size_of_data(largest.value)) < _WORTH_MOVING:
            return  # the tasks take turns very often, and no object is to blame
        log.warning(
            "%.0f %% of the time is spent swapping module-level data between the tasks of this process, such as %s: "
            "create or load it in the function, or make an array read-only with array.flags.writeable = False",
            100 * self._exchanged_s / (now - self._began), largest.path,
        )  # fmt: skip

    def contents(self) -> dict[str, Any]:
        """Return the contents that differ from those at the start, by path."""
        return {one.path: one.kind.content(one.value) for one in self.changed()}

    def changed_since(self, before: Mapping[str, Any]) -> dict[str, tuple[Any, Any]]:
        """Return the contents that have changed since `contents`, as they were then and as they are now."""
        found = {}
        for one in self.changed():
            then, now = before.get(one.path, one.content), one.kind.content(one.value)
            if not is_same(then, now, one.kind.levels):
                found[one.path] = then, now
        return found

    def repeat(self, path: str, before: Any, after: Any) -> None:
        """Change an object as another task has changed it."""
        start = self._start_of(self.objects[path])
        if start is None:  # it belongs to the process by now
            return
        now = start.kind.content(start.value)
        start.kind.fill(start.value, after if is_same(now, before, start.kind.levels) else _merged(now, before, after))

    def start_again(self, task: TaskId) -> None:
        """Forget what a task has left there."""
        self._of_tasks.pop(task, None)
        self._aside.pop(task, None)
        if self.runs == task:
            self.runs = None

    def fill(self, contents: Contents) -> None:
        """Put saved contents into place. Other objects get what they contained when the job began."""
        self._put(contents, self.to_save())

    def _put(self, contents: Contents, changed: list[FirstContent]) -> None:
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
    """The whole content of a container, which another task does not see."""

    container: Any


def _taken_from(start: FirstContent) -> Any:
    """Return the content of an object. A large container is empty then, because to copy it would take long."""
    value = start.value
    if type(value) in _PLAIN and len(value) >= _MANY:
        empty = type(value)()
        with suppress(TypeError):  # it is the `__dict__` of an object
            exchange(value, empty)
            return _Taken(empty)
    return start.kind.content(value)


def _merged(now: Any, before: Any, after: Any) -> Any:
    """Return a content with what has been added to another one: attributes, elements, or items."""
    if isinstance(now, dict):
        return now | {name: one for name, one in after.items() if name not in before or before[name] is not one}
    if isinstance(now, tuple) and len(now) == 3 and isinstance(now[1], list):  # of a dictionary
        items = _merged(*(dict(zip(keys, values, strict=True)) for keys, values, _ in (now, before, after)))
        return list(items), list(items.values()), now[2]
    if isinstance(now, tuple) and len(now) == 2 and isinstance(now[0], list):  # of a list
        return now[0] + after[0][len(before[0]) :], now[1]
    return after


_CONSTANT = Seen([])


def _seen(start: FirstContent) -> Seen | None:
    """Return what tells quickly whether an object has changed. None: there is nothing of the kind."""
    value, kind = start.value, start.kind
    if kind.is_given:
        return None
    if type(value) is np.ndarray and start.content is None:
        return _CONSTANT  # a view: its content belongs to another array
    if type(value) is np.ndarray and start.content and not value.dtype.hasobject:
        return None if start.content[0] is None else Seen(value, start.content[0])
    items = kind.items(value)
    return items if isinstance(items, Seen | None) else Seen(items)


def _is_tool(value: object) -> bool:
    """Return whether an object has no state of its own, such as an executor."""
    types_: tuple[Any, ...] = IDENTITIES
    return isinstance(value, types_) and not isinstance(value, ContextVar)


def _is_small(value: Any) -> bool:
    if isinstance(value, np.ndarray) and (not value.flags.writeable or isinstance(value, np.memmap)):
        return False
    return size_of_data(value) <= MOST_COPIED or bool(getattr(value, "requires_grad", False))  # what is trained changes
