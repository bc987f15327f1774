"""Watch the variables and objects outside the tasks that their code can reach. An epoch must not change them.

No snapshot contains them, and each process has its own. So a change would be lost in a failure, and other tasks would
see it or not, depending on their rank.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping
from functools import cache
from types import CellType
from typing import Any

import numpy as np

from taskgraph._native.state.checks import Guard, Seen, Tables
from taskgraph.core.tasks.task import Task
from taskgraph.errors import UsageError
from taskgraph.graph.attributes.merge import is_same_value
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import globals_assigned
from taskgraph.state.finding.cached_results import entries
from taskgraph.state.finding.entries import is_ours
from taskgraph.state.finding.outside import Outside
from taskgraph.state.finding.owners import Owners
from taskgraph.state.objects import finalizers
from taskgraph.state.objects.kinds import kind_of_type
from taskgraph.state.registry.adapter import normal_form_of
from taskgraph.state.registry.attributes import class_data
from taskgraph.state.source.globals import Globals, Way
from taskgraph.state.watching.roles import is_handle, is_transparent, is_value
from taskgraph.state.watching.watch import Node, ObjectWatch

_ABSENT = ()
_CACHE = type(cache(len))
_MOST_CACHED = 64
"""A cache with more results is a memo, and not worth a search for generators."""


class DriverWatch:
    """What the builder and one class of tasks can reach. Create it before the first `init` of that class.

    Attributes
    ----------
    paths, objects
        The path of each of these objects by its id, and the reverse. Snapshots refer to them by these paths.
    of_process
        The part of `paths` for objects such as the standard streams, which nothing can protect.
    memory
        The arrays and tensors among them.
    owners
        Where the arrays lie in memory, which the tasks' views of them depend on.
    normalized
        The paths of those that epochs have brought into their `NormalForm`.
    has_finalizers
        Whether the code of the tasks may define what happens when an object dies.
    guard
        Returns True while nothing has changed.
    """

    def __init__(self, builder: object, cls: type) -> None:
        self._home = cls.__module__
        self._reached = Globals(self._home, ~Way(0))
        self._reached.add(builder, cls)
        names = {name for code in self._reached.functions for name in code.co_names}
        self.has_finalizers = any(map(finalizers.is_defined_by, self._reached.classes.values())) or "weakref" in names
        self._exempt: set[str] = set()
        of_process = Outside().objects
        self.of_process = {id(one): path for path, one in of_process.items()}
        self._watch = self._walk(Tables(self.of_process))
        self.paths, self.objects = self._watch.all_paths() | self.of_process, self._watch.objects() | of_process
        self.memory = [node.value for node in self._watch.nodes.values() if node.has_memory]
        self.owners = Owners.of(self._watch.take_arrays(), self.paths.get, lambda path, view: 0)
        self._generators = [node for node in self._watch.nodes.values() if node.kind and node.kind.is_generator]
        self._names: dict[str, object] = {}
        self._caches: list[Node] = []
        self._cached: dict[int, tuple[object, str]] = {}
        self.normalized: tuple[str, ...] = ()
        self._of_tasks: Mapping[int, object] = {}
        self.guard, self.cost = Guard(), 0

    def _walk(self, known: Tables) -> ObjectWatch:
        watch = ObjectWatch(lambda value: issubclass(type(value), Task) or is_ours(value))
        watch.add(self._variables(), known)
        return watch

    def _variables(self) -> dict[str, object]:
        reached = self._reached
        found = {path: one for path, one in reached.values().items() if path not in reached.of_libraries}
        found |= {path: names.get(name, _ABSENT) for path, names, name in self._assigned()}
        for path, cls in reached.classes.items():
            found |= {f"{path}.{name}": one for name, one in class_data(cls).items()}
        return {path: one for path, one in found.items() if path not in self._exempt}

    def _assigned(self) -> Iterator[tuple[str, Mapping[str, Any], str]]:
        """Yield the global variables that a function assigns. They need not exist yet."""
        for function, names in self._reached.functions.items():
            for name in (name for code in (function, *code_within(function)) for name in globals_assigned(code)):
                yield self._reached.path(names.get("__name__")) + name, names, name

    def exempt(self, functions: Iterable[object]) -> None:
        """Stop watching the variables that the ``save`` and ``load`` functions of a task use."""
        reached = Globals(self._home, ~(Way.CLASSES | Way.LOCAL_CLASSES))
        reached.add(*functions)
        self._exempt |= reached.shared.keys()

    def generator_states(self) -> dict[str, object]:
        """Return a value for each random generator of the driver that changes with each draw."""
        return {_shown(node.path): repr(node.kind.hidden(node.value)) for node in self._generators if node.kind}

    def begin(self, of_tasks: Mapping[int, object]) -> None:
        """Accept all changes so far, such as those of `init`. The objects with the ids `of_tasks` are state."""
        self._watch = watch = self._walk(Tables(self.of_process, of_tasks))
        watch.take_arrays()
        watch.arm(watch.nodes.values())
        self.cost, self._of_tasks = watch.cost, of_tasks
        self._caches = [node for node in watch.nodes.values() if type(node.value) is _CACHE]
        self._watch_names()

    def _watch_names(self) -> None:
        self._names = self._variables()
        places = [*self._reached.shared.values(), *(place[1:] for place in self._assigned())]
        seens = [Seen(names, name=name) for names, name in places if name and type(names) is dict]
        self.guard.reset([*seens, *map(Seen, self._reached.classes.values()), self._watch.guard])

    def pause(self) -> None:
        """Stop watching until the next `begin`."""
        self.guard.reset(())
        self._caches, self._cached = [], {}

    def _check_cached_generators(self) -> None:
        """Refuse draws from a generator that a cached function has returned. Only filling a cache is harmless."""
        for node in (one for one in self._caches if one.value.cache_info().currsize <= _MOST_CACHED):
            for _, result in entries(node.value):
                if (kind := kind_of_type(type(result))) and kind.is_generator and not is_handle(result):
                    state = repr(kind.hidden(result))
                    if self._cached.setdefault(id(result), (result, state))[1] != state:
                        raise _changed(f"{_shown(node.root)}()", result)

    def check(self) -> None:
        """Raise `UsageError` if something has changed since `begin`."""
        self._check_cached_generators()
        if self.guard():
            return
        now = self._variables()
        for path in {**self._names, **now}:
            first, value = self._names.get(path, _ABSENT), now.get(path, _ABSENT)
            if not (is_same_value(first, value) or is_handle(value) or (first is not _ABSENT and is_handle(first))):
                raise _rebound(path)
        harmless = self._watch.changed()
        for node in filter(Node.matters, harmless):
            raise _rebound(node.path) if type(node.value) is CellType else _changed(node.root, now.get(node.root))
        unusual = [node for node in harmless if node.normal]
        self._watch.arm(harmless)
        self._watch_names()
        if normalized := [self.paths.get(id(node.value), "") for node in unusual if not node.normal]:
            self.normalized += (*normalized,)
            self.begin(self._of_tasks)  # they may have new arrays

    def normalize(self, paths: Iterable[str]) -> None:
        """Repeat what the epochs before a snapshot have done to some objects, since it affects the last bits."""
        for value in map(self.objects.get, paths):
            if form := normal_form_of(type(value)):
                form.apply(value)


def _shown(path: str) -> str:
    return path.removeprefix("global ").removesuffix("'")


def _name_in(path: str) -> str:
    """Return the variable in a path, without the function whose closure has it."""
    return re.split("[,']", _shown(path))[0]


_WHY = "which lies outside the task. A failure would lose the change, and tasks on other ranks would not see it"


def _rebound(path: str) -> UsageError:
    name = _name_in(path)
    return UsageError(
        f"an epoch or an on_commit call has assigned {_shown(path).removesuffix(',')}, {_WHY}. Keep the value in "
        f"self.{name.rpartition('.')[2]}, and return it from exit if the driver needs it. If the result does not "
        f'depend on it, as for a timer, write {name} = tg.scratch({{"value": ...}}) and assign {name}["value"]'
    )


def _changed(path: str, value: object) -> UsageError:
    name = _name_in(path)
    if re.search(r"\.__(kw)?defaults__$|\.__dict__$", name) or is_value(value) or is_transparent(value):
        own, exempt = "Give each task a copy of it in init", "pass the changed object to tg.scratch"
    else:
        own = (
            f"Write self.{name.rpartition('.')[2].removesuffix('()')} = copy.deepcopy({name}) in init, change only that"
        )
        own += f" (copy a slice too: {name}[...].copy())" if isinstance(value, np.ndarray) else ""
        exempt = f"write tg.scratch({name})"
    return UsageError(
        f"an epoch or an on_commit call has changed {_shown(path).removesuffix(',')}, {_WHY}. {own}, and return it "
        f"from exit if the driver needs it. If the result does not depend on it, as for a memo or a work buffer, "
        + exempt
    )
