"""Save the counters with which the classes of libraries number their instances, as in ``self.id = next(cls._ids)``.

Such a counter belongs to the process, and a new process would give out the same numbers again. So a restore moves it
past the saved value, which keeps the numbers unique and in order. A class may also have a dictionary with a counter for
each object, such as a model. That counter belongs to the object's task, and is restored exactly.
"""

from __future__ import annotations

import pkgutil
from collections import deque
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from itertools import count, islice
from typing import Any

from taskgraph._native.state.objects import PerType
from taskgraph.core.system.origin import is_of_program, is_standard
from taskgraph.state.registry.kind import Kind

Counters = dict[tuple[str, str], int]
"""The next number of each counter, by the name of the class attribute and by the path of its key, if it has one."""


@PerType
def _attributes_of(cls: type) -> dict[str, Any]:
    """Return the class attributes that are counters or dictionaries, by a name that `pkgutil` can resolve."""
    bases = (one for one in cls.__mro__ if not (is_standard(one) or is_of_program(one.__module__)))
    return {
        f"{base.__module__}:{base.__qualname__}.{name}": value
        for base in bases
        for name, value in vars(base).items()
        if type(value) is count or (isinstance(value, dict) and not name.startswith("__"))
    }


def attributes_among(classes: Iterable[type]) -> dict[str, Any]:
    """Return the attributes of some classes in which `read` may find counters."""
    return {name: value for cls in classes for name, value in _attributes_of(cls).items()}


def read(attributes: Mapping[str, Any], paths: Mapping[int, str]) -> Counters:
    """Return the counters of the process, and those whose keys are objects with the `paths` of a task."""
    found = {}
    for name, value in attributes.items():
        if type(value) is count:
            found[name, ""] = value
        elif type(next(iter(dict.values(value)), None)) is count:
            found |= {(name, paths[id(key)]): one for key, one in dict.items(value) if id(key) in paths}
    return {key: number for key, one in found.items() if (number := _next_of(one)) is not None}


def restore(counters: Counters, object_at: Callable[[str], object]) -> None:
    """Set the counters, given a function that returns the task's object at a path, or None."""
    for (name, path), number in counters.items():
        with suppress(ImportError, AttributeError, ValueError):  # another version of the library has no such counter
            value = pkgutil.resolve_name(name)
            if (key := object_at(path)) is not None:
                value[key] = count(number)
            elif not path and (now := _next_of(value)) is not None:
                deque(islice(value, max(number - now, 0)), 0)


class _OfObject(Kind):
    """The counter of one object, given as the dictionary that has it and that object."""

    def content(self, value: Any) -> Any:
        return _next_of(dict.get(*value))

    def fill(self, value: Any, content: Any) -> None:
        value[0][value[1]] = count(content)


def of_objects(found: Mapping[str, tuple[Any, Kind]]) -> dict[str, tuple[Any, Kind]]:
    """Return the counters of some objects by path, as further objects that are restored in place."""
    attributes = attributes_among({type(value) for value, _ in found.values()})
    counters = read(attributes, {id(value): path for path, (value, _) in found.items()} if attributes else {})
    return {f"{path}({name})": ((attributes[name], found[path][0]), _OfObject()) for name, path in counters if path}


def _next_of(counter: object) -> int | None:
    """Return the next number of a counter with the step 1. Only its ``repr`` shows that."""
    text = repr(counter).removeprefix("count(").removesuffix(")")
    return int(text) if text.isdigit() else None
