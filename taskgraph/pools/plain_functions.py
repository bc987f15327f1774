"""Copy a function without mutable data directly. Unpickling it would be a quarter of the cost of a short call."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from types import BuiltinFunctionType, FunctionType, ModuleType
from typing import Any

_CONSTANTS = frozenset({str, bytes, int, float, complex, bool, type(None)})


def are_plain(functions: Sequence[Any]) -> bool:
    """Return whether some definitions are functions of one module that refer only to constants and to each other."""
    if not all(type(one) is FunctionType and one.__globals__ is functions[0].__globals__ for one in functions):
        return False
    if any(one.__closure__ or one.__kwdefaults__ or vars(one) for one in functions):
        return False
    values = [value for one in functions for value in one.__defaults__ or ()]
    values += [
        value
        for name, value in functions[0].__globals__.items()
        if name != "__builtins__" and not any(value is one for one in functions)
    ]
    return all(map(_is_constant, values))


def _is_constant(value: object) -> bool:
    if isinstance(value, BuiltinFunctionType):
        value = value.__self__
    if type(value) is ModuleType:
        return sys.modules.get(value.__name__) is value  # any other has travelled as a copy
    return type(value) in _CONSTANTS


def copy_plain(functions: Sequence[FunctionType]) -> list[FunctionType]:
    """Return copies of plain functions, with their own global variables."""
    namespace, copies = functions[0].__globals__.copy(), {}
    for one in functions:
        copy = copies[one] = FunctionType(one.__code__, namespace, one.__name__, one.__defaults__)
        copy.__qualname__, copy.__module__, copy.__doc__ = one.__qualname__, one.__module__, one.__doc__
        copy.__annotations__ = one.__annotations__.copy()
    for name, value in namespace.items():
        if type(value) is FunctionType:
            namespace[name] = copies[value]
    return list(copies.values())
