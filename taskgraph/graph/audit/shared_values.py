"""Detect that epochs change variables outside the tasks, which all tasks of a process share.

A change is a gap if the tasks' code reaches the variable through bare names alone. If the route passes through a
module, a closure, a default argument or a wrapper, we only ask the user, because the timers and memos of decorators
look the same. The same goes for a variable that looks like a memo or a work buffer, since only the user knows whether
other code reads what it holds.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import chain
from types import BuiltinMethodType, CellType, CodeType, MethodType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np

from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.core.system.origin import is_of_program
from taskgraph.graph.audit.attribute_watch import attributes_of_task
from taskgraph.graph.audit.shared_generators import GENERATORS
from taskgraph.graph.audit.task_digests import Digests, TaskDigests, only_fills, protected_objects
from taskgraph.graph.replicated import replicated_of
from taskgraph.state.attributes import ATOMS, class_data
from taskgraph.state.contents import are_internal
from taskgraph.state.cpython.attribute_use import ASSIGNMENT, uses_of_name
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.gaps import Gap
from taskgraph.state.globals import Globals, Way
from taskgraph.state.random_state import is_of_process

_BY_NAME = Way.CLASSES | Way.LOCAL_CLASSES
_IMMUTABLE = *ATOMS, tuple, frozenset
_INITS = "init", "__init__"
_SEEDING = re.compile("seed|^set_?(rng_)?state$")
_WHY = "shared by all tasks of a process, and an epoch has changed it"


class SharedValues:
    """Compares the shared values before and after one epoch, so that changes between epochs do not count.

    Parameters
    ----------
    variables
        The global variables of the driver. `SharedGenerators` watches the generators among them.
    only_names
        Whether to follow only bare names until `widen` is called. That keeps a recovery short.
    """

    def __init__(self, primaries: Sequence[Replica], variables: Mapping[str, object], *, only_names: bool) -> None:
        self._primaries, self._of_driver, self._only_names = primaries, variables, only_names
        self._home = type(primaries[0].task).__module__ if primaries else "__main__"
        self._tasks = {type(replica.task): replica.task for replica in primaries}.values()
        self._variables: dict[str, tuple[Mapping[str, Any], str]] = {}
        self._classes: dict[str, type] = {}
        self._certain: set[str] = set()
        self._values = SimpleNamespace()
        self._digests: TaskDigests | None = None
        self._before: dict[str, Digests] = {}
        self._identities: dict[str, int] = {}
        self._lengths: dict[str, int] = {}

    def widen(self) -> None:
        """Follow all kinds of reference, starting with the next `before_epoch`."""
        if self._only_names:
            self._only_names, self._digests = False, None

    def before_epoch(self) -> None:
        """Record the current values."""
        if self._digests is None:
            self._digests = self._begin()
        self._before = self._checksums(self._digests)
        values = self._read()
        self._identities = {path: id(value) for path, value in values.items()}
        self._lengths = {path: dict.__len__(value) for path, value in values.items() if isinstance(value, dict)}

    def findings(self) -> Iterator[tuple[Gap, bool]]:
        """Yield each value that the epoch has changed, and whether that is certain to be a gap."""
        before, self._before = self._before, {}
        if not before or self._digests is None:
            return
        now = self._read()
        for path, digests in self._checksums(self._digests).items():
            if path in before and not are_internal(differing(before[path], digests)):
                name, owner, value = path.removeprefix("global "), path.rpartition(".")[0], now.get(path)
                is_named = (owner if owner in self._classes else path) in self._certain
                if id(value) != self._identities.get(path) or isinstance(value, _IMMUTABLE):
                    exempt = "keep it in a dict, and pass that to tg.scratch"  # which needs an object that lasts
                else:
                    exempt = f"write tg.scratch({name})" if is_named else "pass it to tg.scratch where it is made"
                # A long dictionary has one digest.
                has_grown = isinstance(value, dict) and dict.__len__(value) > self._lengths.get(path, 0)
                is_memo = only_fills(before[path], {at: digests[at] for at in digests if at or not has_grown}, None)
                if is_named and not (is_memo or self._may_be_buffer(name.rpartition(".")[2], value)):
                    remedy = f"Keep it in each task, and protect it in init. If it is only a timer or a cache, {exempt}"
                    yield Gap(name, f"{_WHY}: a failure would not roll it back", remedy), True
                else:
                    why = f"{_WHY}: taskgraph cannot know whether the result depends on what epochs have left in it"
                    remedy = "If so, keep it in each task, and protect it in init. For a memo, a work buffer or a timer"
                    yield Gap(name, why, f"{remedy}, {exempt}"), False

    def may_seed(self) -> bool:
        """Return whether the code of the epochs calls a function that seeds a generator, or sets its state."""
        names = ((code, name) for code in self._code_of_epochs for name in code.co_names if _SEEDING.search(name))
        uses = (use for code, name in names for use in uses_of_name(code, name))
        return any(use.call is not None and not (use.call.function or use.labels) for use in uses)

    def _may_be_buffer(self, name: str, value: object) -> bool:
        """Return whether some function may overwrite a variable before reading it, and none reads it before writing."""
        found = False
        for code in self._code_of_epochs:
            uses = [use for use in uses_of_name(code, name) if not (use.call and use.call.function == ("len",))]
            if any(use.is_test for use in uses):  # then the assignments only create it on first use
                uses = [use for use in uses if not use.is_test and use is not ASSIGNMENT]
            if uses and not uses[0].overwrites and any(use.overwrites or use.updates for use in uses):
                return False
            callee = uses[0].call.function if uses and uses[0].call and isinstance(value, np.ndarray) else ()
            found |= bool(uses) and (uses[0].overwrites or len(callee) == 1 or callee[:1] == ("self",))
        return found

    @cached_property
    def _code_of_epochs(self) -> list[CodeType]:
        """The functions that are reachable from the tasks in any way, except for ``init`` and ``__init__``."""
        reached = Globals(self._home, ~Way(0))
        for task in self._tasks:
            members = (vars(cls).items() for cls in type(task).__mro__ if is_of_program(cls.__module__))
            reached.add(*(one for name, one in chain(*members, attributes_of_task(task).items()) if name not in _INITS))
        functions = (code for code in reached.functions if code.co_name not in _INITS)
        return [one for code in functions for one in (code, *code_within(code))]

    def _begin(self) -> TaskDigests:
        self._search()
        if not self._read():
            return TaskDigests(self._values, (), ())
        arrays = [array for replica in self._primaries for array in replica.arrays]
        objects = [root for replica in self._primaries for root in protected_objects(replica)]
        replicated = {one for replica in self._primaries for one in replicated_of(replica.framework)}
        return TaskDigests(self._values, arrays, objects, list(replicated))

    def _search(self) -> None:
        reached = named = Globals(self._home, _BY_NAME)
        named.add(*map(type, self._tasks))
        if not self._only_names:
            reached = Globals(self._home, ~Way(0))
            values = (value for task in self._tasks for value in attributes_of_task(task).values())
            reached.add(*map(type, self._tasks), *values)
        saved = Globals(self._home, ~_BY_NAME)
        # Variables that the task's own `save` and `load` functions use count as protected.
        savers = (f for replica in self._primaries for one in replica.saved for f in (one.save, one.load))
        saved.add(*{getattr(function, "__code__", None): function for function in savers}.values())
        self._variables = {
            path: (names, name)
            for path, (names, name) in reached.shared.items()
            if (name or names[name]) and path not in saved.shared and path not in reached.of_libraries
        }
        self._classes = reached.classes
        self._certain = {path for path, (names, name) in named.shared.items() if type(names[name]) not in GENERATORS}
        self._certain |= named.classes.keys()

    def _read(self) -> dict[str, object]:
        values = {path: _content(names.get(name)) for path, (names, name) in self._variables.items()}
        for path, cls in self._classes.items():  # an epoch may add an attribute
            values |= {f"{path}.{name}": one for name, one in class_data(cls).items()}
        return {path: value for path, value in values.items() if self._is_state(value)}

    def _is_state(self, value: object) -> bool:
        """Return False for code, and for the generators that `SharedGenerators` watches."""
        kind = type(value)
        if kind in GENERATORS:
            return not is_of_process(value) and all(value is not one for one in self._of_driver.values())
        return not (isinstance(value, type | ModuleType) or hasattr(kind, "__get__") or kind.__module__ == "_abc")

    def _checksums(self, digests: TaskDigests) -> dict[str, Digests]:
        vars(self._values).update(self._read())
        try:
            return digests.of_all()
        finally:
            vars(self._values).clear()  # so that we do not keep the values alive


def _content(value: object) -> object:
    """Unwrap a variable: return the content of a cell, the generator of a bound method, or else the value itself."""
    if type(value) is CellType:
        value = value.cell_contents if value != CellType() else None
    if isinstance(value, BuiltinMethodType | MethodType) and type(value.__self__) in GENERATORS:
        return value.__self__
    return value
