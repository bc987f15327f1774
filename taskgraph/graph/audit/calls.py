"""Follow a value into the program's functions that are about to receive it, by reading their bytecode."""

from __future__ import annotations

import inspect
from collections.abc import Iterator, Mapping
from types import CodeType, FrameType, FunctionType, MethodType

from taskgraph.core.system.origin import is_of_program
from taskgraph.state.cpython.attribute_use import AttributeUse, uses_of_parameter

DEPTH = 3
"""The maximum depth of nested calls that are followed."""


def followed(use: AttributeUse, value: object, frame: FrameType) -> Iterator[AttributeUse]:
    """Yield the uses that a frame is about to make of a value: `use` itself, or the uses in the function it calls."""
    # Read `f_locals` only if needed, because before Python 3.13 it keeps the values of the variables alive.
    is_local = use.call is not None and not _locals_of(frame.f_code).isdisjoint(use.call.function[:1])
    return _followed(use, value, frame.f_locals if is_local else frame.f_globals, DEPTH)


def _locals_of(code: CodeType) -> set[str]:
    return {*code.co_varnames, *code.co_cellvars, *code.co_freevars}


def _followed(use: AttributeUse, value: object, variables: Mapping[str, object], depth: int) -> Iterator[AttributeUse]:
    callee = None if use.overwrites or not depth else _callee(use, value, variables)
    if callee is None:
        yield use
        return
    function, parameter, labels, bound = callee
    code = function.__code__
    known = {name: function.__globals__.get(name) for name in set(code.co_names) - _locals_of(code)} | bound
    for inner in uses_of_parameter(code, parameter):
        yield from _followed(inner._replace(labels=(*labels, *inner.labels)), value, known, depth - 1)


def _callee(
    use: AttributeUse, value: object, variables: Mapping[str, object]
) -> tuple[FunctionType, str, tuple[str, ...], dict[str, object]] | None:
    """Find the function of the program to which a use passes part of a value, or return None.

    Returns the function, the name of the parameter that receives the part, the labels of the part, and for a method a
    dict that maps the name of ``self`` to its object.
    """
    if use.call is None:
        return None
    path, argument = use.call
    if path:
        function, labels = _reached(variables.get(path[0]), path[1:]), use.labels
    elif all(label.startswith(".") for label in use.labels):
        function, labels = _reached(value, [label[1:] for label in use.labels]), use.labels
        if isinstance(function, MethodType):
            if not labels or function.__self__ is not _reached(value, [label[1:] for label in labels[:-1]]):
                return None  # an attribute holds the method of another object
            labels = labels[:-1]
        elif isinstance(function, FunctionType):
            return None
    else:
        return None
    if not isinstance(function, FunctionType | MethodType | type):
        function = _reached(function, ["__call__"])
    plain = function.__func__ if isinstance(function, MethodType) else function
    if not isinstance(plain, FunctionType) or not is_of_program(plain.__globals__.get("__name__")):
        return None
    code, bound = plain.__code__, {}
    if code.co_flags & (inspect.CO_GENERATOR | inspect.CO_COROUTINE):  # the call does not run it
        return None
    names = code.co_varnames[: code.co_argcount]
    if isinstance(function, MethodType) and names:
        bound, names = {names[0]: function.__self__}, names[bool(path) :]
    if isinstance(argument, str):
        is_named = argument in code.co_varnames[: code.co_argcount + code.co_kwonlyargcount]
        return (plain, argument, labels, bound) if is_named else None
    return (plain, names[argument], labels, bound) if argument < len(names) else None


def _reached(owner: object, names: list[str] | tuple[str, ...]) -> object:
    """Follow a chain of attributes without running properties or other user code. Return None if it breaks off."""
    for name in names:
        found = inspect.getattr_static(owner, name, None)
        is_method = isinstance(found, FunctionType) and found is inspect.getattr_static(type(owner), name, None)
        owner = MethodType(found, owner) if is_method else found.__func__ if type(found) is staticmethod else found
    return owner
