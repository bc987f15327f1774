"""Find, read and assign the places in imported modules that hold settings.

These are all variables of the program's modules, and whatever the program sets in a library.
"""

from __future__ import annotations

import abc
import os
import re
import sys
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any

from taskgraph.core.system.origin import is_of_program, own_work
from taskgraph.pools.adapters.settings import LIBRARY_SETTINGS
from taskgraph.pools.messages import Place, Step
from taskgraph.pools.parts import has_identity
from taskgraph.pools.pickling import SCALARS
from taskgraph.pools.sources import own_modules

MISSING = object()
OF_LIBRARY = "<settings>"
"""The step from a library to its `LibrarySettings`."""

_ASSIGNMENT = re.compile(
    r"""(?m)(?:^|;|\bfor)[ \t]*(\w+)((?:\.\w+)*)(?:\[["'](.+?)["']\])?[ \t]*(?:[-+*/|]?=(?!=)|in\b)"""
)


def value_at(place: Place) -> Any:
    """Return the value at a place, or `MISSING`."""
    try:
        value: Any = sys.modules[place[0]]
        for step in place[1:]:
            value = LIBRARY_SETTINGS[place[0]].read(value) if step == OF_LIBRARY else part_of(value, step)
    except Exception:  # a library may compute its attributes
        return MISSING
    return value


def part_of(owner: Any, step: Step) -> Any:
    """Return an attribute or an item."""
    if isinstance(step, tuple):
        return owner[step[0]]
    return vars(owner)[step] if isinstance(owner, type) else getattr(owner, step)


def assign(place: Place, value: Any) -> None:
    """Put a value at a place. `MISSING` empties it."""
    owner, step = value_at((place[0], *place[1:][:-1])), place[-1]
    if step == OF_LIBRARY:
        read, write = LIBRARY_SETTINGS[place[0]]
        for name, old in read(owner).items():
            if name in value and value[name] != old:
                write(owner, name, value[name])
    elif value is MISSING:
        owner.pop(step[0]) if isinstance(step, tuple) else delattr(owner, step)
    elif isinstance(step, tuple):
        owner[step[0]] = value
    else:
        setattr(owner, step, value)


def label_of(place: Place) -> str:
    """Return a place as the program would write it."""
    if place[-1] == OF_LIBRARY:
        return f"the settings of {place[0]}"
    return "".join(f"[{step[0]!r}]" if isinstance(step, tuple) else f".{step}" for step in place)[1:]


def places_in(module: str) -> Iterator[Place]:
    """Yield the variables of one of the program's modules, and the places within its definitions."""
    for name in list(vars(sys.modules[module])):
        if not name.startswith("__"):
            yield from places_at(module, name)


def places_at(module: str, name: str) -> Iterator[Place]:
    """Yield a variable. If the module defines a class or a function there, also yield the places within that."""
    yield module, name
    value = value_at((module, name))
    if not issubclass(type(value), type | FunctionType) or (value.__module__, value.__name__) != (module, name):
        return
    if type(value) is FunctionType:
        yield from (
            (module, name, one) for one in ("__defaults__", "__kwdefaults__", "__dict__") if getattr(value, one)
        )
        return
    is_plain = type(value) in (type, abc.ABCMeta)  # any other metaclass keeps its own machinery among the attributes
    for attribute, one in list(vars(value).items()):
        is_internal = attribute.startswith(("__", "_abc_"))
        if type(one) is FunctionType or (not is_internal and (is_plain or type(one) in SCALARS)):
            yield module, name, attribute


def variables_by_id() -> dict[int, Place]:
    """Return the variable that first held each object with an identity. The script's own do not count."""
    found: dict[int, Place] = {}
    own = own_modules()
    script = sys.modules.get("__main__")
    for name, module in sorted(sys.modules.copy().items(), key=lambda item: item[0] in own):
        if type(module) is ModuleType and module is not script:
            for variable, value in list(vars(module).items()):
                if not variable.startswith("__") and type(value) not in SCALARS:
                    found.setdefault(id(value), (name, variable))
    return found


def variable_of(value: object, variables: dict[int, Place]) -> Place | None:
    """Return the variable by which another process finds its own version of an object, if there is one."""
    place = None if type(value) in SCALARS else variables.get(id(value))
    return place if place is not None and value_at(place) is value and has_identity(value) else None


def assigned_places() -> set[Place]:
    """Return the places in other modules that the program's source assigns, as in ``mpmath.mp.dps = 50``.

    A match in a text or in dead code does no harm, since only the current value of the place counts.
    """
    found: set[Place] = set()
    variables: dict[int, Place] = {}
    for name, file in {"__main__": getattr(sys.modules["__main__"], "__file__", None), **own_modules()}.items():
        for root, steps in _assignments_in(file) if file else ():
            value: Any = vars(sys.modules[name]).get(root)
            if type(value) in SCALARS:
                continue
            start: Place | None
            if issubclass(type(value), ModuleType):
                start = (value.__name__,)
            elif isinstance(value, type):
                start = value.__module__, value.__name__
            else:
                variables = variables or variables_by_id()
                start = variable_of(value, variables)
            if start is not None and start[0] != name and (place := _in_last_module(start[0], [*start[1:], *steps])):
                found.add(place)
    return found


def _in_last_module(module: str, steps: list[Step]) -> Place | None:
    """Return a place as seen from the innermost module, whose import must precede it. None: it is not a setting."""
    while len(steps) > 1 and issubclass(type(inner := value_at((module, steps[0]))), ModuleType):
        module, steps = inner.__name__, steps[1:]
    package = module.partition(".")[0]
    is_of_process = package in sys.stdlib_module_names and not is_of_program(module)  # such as `sys.stdout`
    return None if is_of_process or package in ("taskgraph", "mpi4py", "__main__") else (module, *steps)


def _assignments_in(file: str) -> list[tuple[str, list[Step]]]:
    with own_work(), suppress(OSError):
        return _scan(file, os.stat(file).st_mtime_ns)
    return []


@lru_cache(4096)
def _scan(file: str, version: int) -> list[tuple[str, list[Step]]]:
    source = Path(file).read_text(encoding="utf-8", errors="replace") if file.endswith(".py") else ""
    return [
        (root, [*attributes.split(".")[1:], *([(key,)] if key else [])])
        for root, attributes, key in set(_ASSIGNMENT.findall(source))
        if attributes or key
    ]
