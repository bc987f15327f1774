"""Find the variables in which the program expects a call's results.

A call changes only its own copy of a variable. For a memo or a lazily loaded value that merely costs time. It gives a
wrong result if the code that has submitted the call goes on to read the variable.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from functools import lru_cache
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any

from taskgraph.core.system.origin import is_of_program
from taskgraph.pools.generators import codes_within
from taskgraph.pools.messages import Variable
from taskgraph.state.cpython.names import loaded_after


@lru_cache(1024)
def _loaded_after(code: CodeType, offset: int) -> frozenset[tuple[bool, str, str]]:
    return frozenset(one for one in loaded_after(code, offset) if one[2] != ".clear")


def name_in(path: str) -> str:
    """Return the name of a variable from `read_later` without its part."""
    return path.partition("[")[0].partition(".")[0]


def read_later() -> frozenset[Variable]:
    """Return the variables that the program's running functions read in their remaining code.

    A name ends with the part that is read, as from `loaded_after`. Of the functions that this code leads to, only the
    names are included.
    """
    found: set[Variable] = set()
    values = []
    frame: FrameType | None = sys._getframe(1)
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        if not str(module).startswith("taskgraph.") and is_of_program(module):
            for is_global, name, part in _loaded_after(frame.f_code, frame.f_lasti):
                value = frame.f_globals.get(name) if is_global else None
                if type(value) is ModuleType and part:
                    found.add((value.__name__, part[1:]))
                    values.append(vars(value).get(part[1:]))
                else:
                    found.add((module if is_global else "", name + part))
                    values.append(value)
        frame = frame.f_back
    return frozenset(found).union((one.__module__, one.__name__) for one in _functions_from(values))


def _functions_from(values: list[Any]) -> set[FunctionType]:
    found: set[FunctionType] = set()
    while values:
        if type(value := values.pop()) is FunctionType and value not in found and is_of_program(value.__module__):
            found.add(value)
            names = {name for code in codes_within(value.__code__) for name in code.co_names}
            named = [value.__globals__.get(name) for name in names]
            values += named + [vars(one).get(name) for one in named if type(one) is ModuleType for name in names]
    return found


def cells_of(definitions: Sequence[Any]) -> Iterator[tuple[str, Any]]:
    """Yield the name and the value of each variable in the closures of some definitions."""
    for one in definitions:
        if type(one) is FunctionType and one.__closure__:
            for name, cell in zip(one.__code__.co_freevars, one.__closure__, strict=True):
                with suppress(ValueError):  # it is not assigned yet
                    yield name, cell.cell_contents


def awaited(
    read: Mapping[Variable, object], definitions: Sequence[Any], of_script: frozenset[Variable]
) -> tuple[Variable, ...]:
    """Return those of a function's variables that are read later, given `KeyPickler.read` and its definitions."""
    variables = {**read, **{("", name): value for name, value in cells_of(definitions)}}
    if all(callable(value) or type(value) is ModuleType for value in variables.values()):
        return ()
    variables |= {("", one.__name__): one for one in definitions if type(one) is FunctionType}
    later = {
        (module, name): variables[key]
        for module, name in read_later() | of_script
        if (key := (module, name_in(name))) in variables
    }
    if any(type(one) is FunctionType and is_of_program(one.__module__) for one in later.values()):  # it may fill them
        return ()
    return tuple(key for key, value in later.items() if not callable(value) and type(value) is not ModuleType)
