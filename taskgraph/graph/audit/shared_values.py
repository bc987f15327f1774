"""Notice that epochs change variables outside of the tasks, which all tasks of a process share.

A change is a gap if the code of the tasks leads to the variable by bare names alone. Behind modules, closures, default
arguments and wrappers it is only a question, because the timers and memos of decorators look the same there.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import BuiltinMethodType, CellType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from taskgraph.core.protocol.paths import differing
from taskgraph.core.snapshots.replica import Replica
from taskgraph.graph.audit.attribute_watch import attributes_of_task
from taskgraph.graph.audit.shared_generators import GENERATORS
from taskgraph.graph.audit.task_digests import Digests, TaskDigests, protected_objects
from taskgraph.graph.replicated import replicated_of
from taskgraph.state.attributes import ATOMS, class_data
from taskgraph.state.contents import are_internal
from taskgraph.state.gaps import Gap
from taskgraph.state.globals import Globals, Way
from taskgraph.state.random_state import is_of_process

_BY_NAME = Way.CLASSES | Way.LOCAL_CLASSES
_IMMUTABLE = *ATOMS, tuple, frozenset
_WHY = "shared by all tasks of a process, and an epoch has changed it: a failure would not roll it back"


class SharedValues:
    """Compares the shared values before and after an epoch. So calls between epochs may change them.

    Parameters
    ----------
    variables
        The global variables of the driver. `SharedGenerators` watches the generators among them.
    only_names
        Whether to follow only bare names until `widen` is called. That keeps a recovery short.
    """

    def __init__(self, primaries: Sequence[Replica], variables: Mapping[str, object], *, only_names: bool) -> None:
        self._primaries, self._of_driver, self._only_names = primaries, variables, only_names
        self._variables: dict[str, tuple[Mapping[str, Any], str]] = {}
        self._classes: dict[str, type] = {}
        self._certain: set[str] = set()
        self._values = SimpleNamespace()
        self._digests: TaskDigests | None = None
        self._before: dict[str, Digests] = {}
        self._identities: dict[str, int] = {}

    def widen(self) -> None:
        """Follow all ways from the next `before_epoch` on."""
        if self._only_names:
            self._only_names, self._digests = False, None

    def before_epoch(self) -> None:
        """Take note of the values."""
        if self._digests is None:
            self._digests = self._begin()
        self._before = self._checksums(self._digests)
        self._identities = {path: id(value) for path, value in self._read().items()}

    def findings(self) -> Iterator[tuple[Gap, bool]]:
        """Yield each value that the epoch has changed, and whether that is certain to be a gap."""
        before, self._before = self._before, {}
        if not before or self._digests is None:
            return
        now = self._read()
        for path, digests in self._checksums(self._digests).items():
            if path in before and not are_internal(differing(before[path], digests)):
                name, owner = path.removeprefix("global "), path.rpartition(".")[0]
                is_certain = (owner if owner in self._classes else path) in self._certain
                value = now.get(path)
                if is_certain and id(value) == self._identities.get(path) and not isinstance(value, _IMMUTABLE):
                    harmless = f"If the result does not depend on what it holds, write tg.scratch({name})"
                else:  # tg.scratch needs an object that the variable keeps
                    harmless = "If it is only a timer or a cache, keep it in a dict, and pass that to tg.scratch"
                yield Gap(name, _WHY, f"Keep it in each task, and protect it in init. {harmless}"), is_certain

    def _begin(self) -> TaskDigests:
        self._search()
        if not self._read():
            return TaskDigests(self._values, (), ())
        arrays = [array for replica in self._primaries for array in replica.arrays]
        objects = [root for replica in self._primaries for root in protected_objects(replica)]
        replicated = {one for replica in self._primaries for one in replicated_of(replica.framework)}
        return TaskDigests(self._values, arrays, objects, list(replicated))

    def _search(self) -> None:
        tasks = {type(replica.task): replica.task for replica in self._primaries}
        home = next(iter(tasks)).__module__ if tasks else "__main__"
        reached = named = Globals(home, _BY_NAME)
        named.add(*tasks)
        if not self._only_names:
            reached = Globals(home, ~Way(0))
            reached.add(*tasks, *(value for task in tasks.values() for value in attributes_of_task(task).values()))
        saved = Globals(home, ~_BY_NAME)
        # The task protects by its own functions what these use.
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
            vars(self._values).clear()  # so that a value lives no longer than without us


def _content(value: object) -> object:
    """Return what a variable stands for: the content of a cell, the generator of a method, or else its value."""
    if type(value) is CellType:
        value = value.cell_contents if value != CellType() else None
    if isinstance(value, BuiltinMethodType | MethodType) and type(value.__self__) in GENERATORS:
        return value.__self__
    return value
