"""Find functions that must not be cached, because they do more than return a result for their arguments.

After a failure a cache may lack results that the program has already used. It then calls the function again.
"""

from __future__ import annotations

import random
import sys
import types
from collections.abc import Container, Iterable, Iterator, Mapping
from typing import Any

import numpy as np

from taskgraph.loop.cpython.flow import code_within
from taskgraph.loop.state.origin import is_of_program
from taskgraph.loop.state.walk import SharedByTasks
from taskgraph.program.bytecode import instructions_of


def look_at_caches(cached: Mapping[str, Any]) -> None:
    """Raise `SharedByTasks` if one of these functions, given by path, is cached and must not be."""
    for path, value in cached.items():
        effect = side_effect(value.__wrapped__) if isinstance(value.__wrapped__, types.FunctionType) else None
        if effect:
            raise SharedByTasks(
                path,
                f"cached, but {effect}. It would do so again after a failure, when the cache is empty: remove the "
                "cache, or keep the results in a dictionary that you make within the function with the loop",
            )


def depends_on_task(function: types.FunctionType, assigned: Container[str], private: Container[object]) -> bool:
    """Return whether a function, or one that it calls, reads what each task has for itself.

    Parameters
    ----------
    assigned
        The names of global variables that the program assigns.
    private
        Tells of which objects each task has its own content. A method may read any attribute of its object.
    """
    if function.__code__.co_varnames[:1] == ("self",):
        return True
    for one in _called(function):
        codes = [one.__code__, *code_within(one.__code__)]
        names = [argument for code in codes for name, argument in _instructions(code) if name == "LOAD_GLOBAL"]
        if any(name in assigned for name in names) or any(
            value in private for value in _loaded(codes, one.__globals__)
        ):
            return True
    return False


def _called(function: types.FunctionType) -> Iterator[types.FunctionType]:
    """Yield a function, and the functions of the program that it may call."""
    todo, seen = [function], {function}
    while todo:
        one = todo.pop()
        yield one
        used = _loaded([one.__code__, *code_within(one.__code__)], one.__globals__)
        called = {value for value in used if isinstance(value, types.FunctionType) and is_of_program(value.__module__)}
        todo += called - seen
        seen |= called


def side_effect(function: types.FunctionType) -> str | None:
    """Return what a function does besides returning a result, or None if nothing was found."""
    if changed := _changed_argument(function.__code__):
        return f"changes {changed}"
    for one in _called(function):
        codes = [one.__code__, *code_within(one.__code__)]
        if any(isinstance(getattr(value, "__self__", None), _GENERATORS) for value in _loaded(codes, one.__globals__)):
            return "draws random numbers"
        if changed := next(filter(None, (_changed_outside(code, one.__code__) for code in codes)), None):
            return f"changes {changed}"
    return None


_GENERATORS = random.Random, np.random.RandomState
"""The types of the generators behind functions such as `random.gauss` and `np.random.normal`."""


def _instructions(code: types.CodeType) -> list[tuple[str, Any]]:
    """Return the name and the argument of each instruction."""
    return [(one.opname, one.argval) for one in instructions_of(code) if one.opname != "EXTENDED_ARG"]


def _loaded(codes: Iterable[types.CodeType], names: Mapping[str, Any]) -> Iterator[object]:
    """Yield what a function and those within it use of their module, and of other modules, as `np.random.normal`."""
    shared: dict[str, object] = {}
    for code in codes:
        own: dict[str, object] = {}
        module: object = None
        value: object = None
        for name, argument in _instructions(code):
            variables = shared if name.endswith("_DEREF") else own
            if name == "LOAD_GLOBAL":
                value = names.get(argument)
            elif name == "IMPORT_NAME":
                value = module = sys.modules.get(argument)
            elif name == "IMPORT_FROM":
                value = getattr(module, argument, None)
            elif name in ("LOAD_ATTR", "LOAD_METHOD"):
                value = getattr(value, argument, None) if isinstance(value, types.ModuleType) else None
            elif name in ("STORE_FAST", "STORE_DEREF"):
                variables[argument] = value
            else:
                value = variables.get(argument) if name in ("LOAD_FAST", "LOAD_DEREF") else None
            yield value


def _changed_outside(code: types.CodeType, function: types.CodeType) -> str | None:
    """Return a variable outside of a function that its code, or that of a function within it, assigns."""
    for name, argument in _instructions(code):
        if name == "STORE_GLOBAL" or (name == "STORE_DEREF" and argument in function.co_freevars):
            return str(argument)
    return None


def _changed_argument(code: types.CodeType) -> str | None:
    """Return an attribute of an argument that a function assigns. An argument that it assigns itself does not count."""
    instructions = _instructions(code)
    assigned = {argument for name, argument in instructions if name in ("STORE_FAST", "STORE_DEREF")}
    arguments = set(code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]) - assigned
    for (name, argument), (then, attribute), (last, changed) in zip(
        instructions, instructions[1:], instructions[2:], strict=False
    ):
        if name in ("LOAD_FAST", "LOAD_DEREF") and argument in arguments:
            if then == "STORE_ATTR":
                return f"{argument}.{attribute}"
            if then == "COPY" and last == "LOAD_ATTR":  # as in `self.calls += 1`
                return f"{argument}.{changed}"
    return None
