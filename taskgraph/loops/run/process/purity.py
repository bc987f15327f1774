"""Find functions that must not be cached, because they do more than return a result for their arguments.

After a failure a cache may lack results that the program has already used. It then calls the function again.
"""

from __future__ import annotations

import random
import types
from collections.abc import Container, Mapping
from typing import Any

import numpy as np

from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import changed_argument, changed_outside, globals_loaded, objects_loaded
from taskgraph.state.globals import Globals, Way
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
    return any(
        any(name in assigned for code in codes for name in globals_loaded(code))
        or any(value in private for value in objects_loaded(codes, names))
        for codes, names in _called(function)
    )


def _called(function: types.FunctionType) -> list[tuple[list[types.CodeType], Mapping[str, Any]]]:
    """Return the code of a function and of those that it calls by name, each with the attributes of its module.

    Closures and objects are left out: a timer in a decorator, or a method that is never called, must refuse no program.
    """
    used = Globals(function.__module__, Way.MODULES)
    used.add_code(function.__code__, function.__globals__)
    return [([code, *code_within(code)], names) for code, names in used.functions.items()]


def side_effect(function: types.FunctionType) -> str | None:
    """Return what a function does besides returning a result, or None if nothing was found."""
    if changed := changed_argument(function.__code__):
        return f"changes {changed}"
    for codes, names in _called(function):
        if any(isinstance(getattr(value, "__self__", None), _GENERATORS) for value in objects_loaded(codes, names)):
            return "draws random numbers"
        if changed := next(filter(None, (changed_outside(code, codes[0]) for code in codes)), None):
            return f"changes {changed}"
    return None


_GENERATORS = random.Random, np.random.RandomState
"""The types of the generators behind functions such as `random.gauss` and `np.random.normal`."""
