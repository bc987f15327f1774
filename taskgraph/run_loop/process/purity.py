"""Find functions that must not be cached, because they do more than return a result for their arguments.

After a failure a cache may lack results that the program has already used. It then calls the function again.
"""

from __future__ import annotations

import random
import types
from collections.abc import Container, Iterator, Mapping
from typing import Any

import numpy as np

from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import changed_argument, changed_outside, globals_read, objects_loaded
from taskgraph.state.origin import is_of_program
from taskgraph.state.walk import SharedByTasks


def look_at_caches(cached: Mapping[str, Any]) -> None:
    """Raise `SharedByTasks` if one of these functions, given by path, is cached and must not be."""
    for path, value in cached.items():
        effect = side_effect(value.__wrapped__) if isinstance(value.__wrapped__, types.FunctionType) else None
        if effect:
            raise SharedByTasks(
                path,
                f"cached, but {effect}. It would do so again after a failure, when the cache is empty: remove the "
                "cache, or keep the results in a dictionary that you create inside the function with the loop",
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
        names = [name for code in codes for name, _ in globals_read(code)]
        if any(name in assigned for name in names) or any(
            value in private for value in objects_loaded(codes, one.__globals__)
        ):
            return True
    return False


def _called(function: types.FunctionType) -> Iterator[types.FunctionType]:
    """Yield a function, and the functions of the program that it may call."""
    todo, seen = [function], {function}
    while todo:
        one = todo.pop()
        yield one
        used = objects_loaded([one.__code__, *code_within(one.__code__)], one.__globals__)
        called = {value for value in used if isinstance(value, types.FunctionType) and is_of_program(value.__module__)}
        todo += called - seen
        seen |= called


def side_effect(function: types.FunctionType) -> str | None:
    """Return what a function does besides returning a result, or None if nothing was found."""
    if changed := changed_argument(function.__code__):
        return f"changes {changed}"
    for one in _called(function):
        codes = [one.__code__, *code_within(one.__code__)]
        if any(
            isinstance(getattr(value, "__self__", None), _GENERATORS)
            for value in objects_loaded(codes, one.__globals__)
        ):
            return "draws random numbers"
        if changed := next(filter(None, (changed_outside(code, one.__code__) for code in codes)), None):
            return f"changes {changed}"
    return None


_GENERATORS = random.Random, np.random.RandomState
"""The types of the generators behind functions such as `random.gauss` and `np.random.normal`."""
