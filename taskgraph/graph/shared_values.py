"""Notice that epochs change global variables or attributes of classes, which all tasks of a process share.

Only those are looked at that the code of the tasks names, itself or through other functions of the program.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from types import CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from taskgraph.graph.replicated import replicated_of
from taskgraph.graph.shared_generators import GENERATORS
from taskgraph.graph.task_digests import Digests, TaskDigests, protected_objects
from taskgraph.protocol.paths import differing
from taskgraph.snapshots.replica import Replica
from taskgraph.state.contents import are_internal
from taskgraph.state.gaps import Gap
from taskgraph.state.origin import is_of_program


class SharedValues:
    """Compares the shared values before and after an epoch. So calls between epochs may change them."""

    def __init__(self, primaries: Sequence[Replica]) -> None:
        self._primaries = primaries
        self._classes: set[type] = set()
        self._functions: set[FunctionType] = set()
        self._globals: dict[str, Mapping[str, Any]] = {}
        self._values = SimpleNamespace()
        self._digests: TaskDigests | None = None
        self._before: dict[str, Digests] = {}

    def before_epoch(self) -> None:
        """Take note of the values."""
        if self._digests is None:
            self._digests = self._begin()
        self._before = self._checksums(self._digests)

    def findings(self) -> Iterator[Gap]:
        """Yield each value that the epoch has changed."""
        before, self._before = self._before, {}
        if not before or self._digests is None:
            return
        for name, digests in self._checksums(self._digests).items():
            if name in before and not are_internal(differing(before[name], digests)):
                why = "shared by all tasks of a process, and an epoch has changed it: a failure would not roll it back"
                remedy = (
                    "Keep it in each task, and protect it in init. If the result does not depend on what it holds, "
                    f"write tg.scratch({name})"
                )
                yield Gap(name, why, remedy)

    def _begin(self) -> TaskDigests:
        for cls in {type(replica.task) for replica in self._primaries}:
            self._follow(cls)
        saved = [one for replica in self._primaries for one in replica.saved]
        for function in (function for one in saved for function in (one.save, one.load)):
            code = getattr(function, "__code__", None)
            for name in () if code is None else _names_in(code):  # the task protects these by its own functions
                self._globals.pop(name, None)
        if not self._read():
            return TaskDigests(self._values, (), ())
        arrays = [array for replica in self._primaries for array in replica.arrays]
        objects = [root for replica in self._primaries for root in protected_objects(replica)]
        replicated = {one for replica in self._primaries for one in replicated_of(replica.framework)}
        return TaskDigests(self._values, arrays, objects, list(replicated))

    def _follow(self, code: object) -> None:
        """Find the classes and global variables that a class or function of the program leads to."""
        code = getattr(code, "__func__", code) if isinstance(code, staticmethod | classmethod) else code
        if isinstance(code, type) and code not in self._classes and is_of_program(code.__module__):
            self._classes.add(code)
            for inner in (*code.__bases__, *vars(code).values()):
                self._follow(inner)
        elif isinstance(code, FunctionType) and code not in self._functions and is_of_program(code.__module__):
            self._functions.add(code)
            for name in _names_in(code.__code__):
                self._globals.setdefault(name, code.__globals__)
                self._follow(code.__globals__.get(name))

    def _read(self) -> dict[str, object]:
        values = {name: names[name] for name, names in self._globals.items() if name in names}
        for cls in self._classes:
            values |= {f"{cls.__name__}.{name}": one for name, one in vars(cls).items() if not name.startswith("__")}
        return {name: value for name, value in values.items() if _is_state(value)}

    def _checksums(self, digests: TaskDigests) -> dict[str, Digests]:
        vars(self._values).update(self._read())
        try:
            return digests.of_all()
        finally:
            vars(self._values).clear()  # so that a value lives no longer than without us


def _names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _names_in(constant)


def _is_state(value: object) -> bool:
    """Return False for code, and for generators of random numbers, which `SharedGenerators` looks at."""
    kind = type(value)
    is_code = isinstance(value, type | ModuleType) or hasattr(kind, "__get__") or kind.__module__ == "_abc"
    return not is_code and kind not in GENERATORS
