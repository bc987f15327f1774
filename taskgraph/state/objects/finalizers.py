"""Save the calls of `weakref.finalize` that steps have made. They lie in a table of Python's, and in no object."""

from __future__ import annotations

import functools
import types
import weakref
from collections.abc import Callable
from typing import Any

from taskgraph.core.system.origin import is_of_library

_finalize: Any = weakref.finalize


class Pending:
    """A finalizer and its arguments. Only a restore registers it, by `__setstate__`, and no trial load."""

    def __init__(self, call: tuple[Any, ...]) -> None:
        self._call = call

    def __setstate__(self, at_exit: int) -> None:
        finalizer, target, function, arguments, keywords = self._call
        _finalize.__init__(finalizer, target, function, *arguments, **keywords)
        finalizer.atexit = at_exit


def next_number() -> int:
    """Return a number that is lower than that of each later finalizer."""
    return int(next(_finalize._index_iter))


def pending_since(number: int) -> list[tuple[tuple[Any, ...], bool]]:
    """Return the program's finalizers since `next_number`, each as the argument of `Pending` and its ``atexit``.

    Those of libraries release what belongs to the process.
    """
    later = (one for one, about in _finalize._registry.copy().items() if about.index > number)
    return [((one, *call), one.atexit) for one in later if (call := one.peek()) and is_of_the_program(call[1])]


def is_of_the_program(function: Callable[..., object]) -> bool:
    """Return whether a callback is the program's own code, or changes a container."""
    while isinstance(function, functools.partial | types.MethodType):
        function = function.func if isinstance(function, functools.partial) else function.__func__
    if isinstance(function, types.FunctionType):
        return not is_of_library(function)
    return hasattr(getattr(function, "__self__", None), "__len__")


def is_defined_by(cls: type) -> bool:
    """Return whether the program has given a class a ``__del__``."""
    return isinstance(method := getattr(cls, "__del__", None), types.FunctionType) and not is_of_library(method)
