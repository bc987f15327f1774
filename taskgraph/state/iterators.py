"""Let an iterator of Python itself go back to an earlier position."""

from __future__ import annotations

import collections
import itertools
import types
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

from taskgraph._native.state.interpreter import exchange
from taskgraph.state.cpython.itertools_fields import HAVE_PICKLES, reduce_iterator
from taskgraph.state.kind import Kind, Parts

_MANY: tuple[Any, ...] = itertools.groupby, itertools._tee  # type: ignore[attr-defined]
"""These share a position with others."""


_CALLS: type = type(iter(int, 1))
"""The iterator that calls a function again and again. One of a library may have its state in the function."""


_WRAPPERS: tuple[Any, ...] = enumerate, zip, map, filter, itertools.islice
"""To make one of these calls `__iter__` of the iterators that it takes its elements from."""


class _Continued:
    """Hands on the elements of an iterator whose `__iter__` must not be called again, since that may rewind it."""

    def __init__(self, iterator: Any) -> None:
        self.iterator = iterator

    def __iter__(self) -> _Continued:
        return self

    def __next__(self) -> Any:
        return next(self.iterator)


def _may_rewind(value: object) -> bool:
    """Return whether an object is an iterator that has no `__iter__`, or one that does more than to return it."""
    begin = getattr(type(value), "__iter__", None)
    does_more = isinstance(begin, types.FunctionType) and begin.__code__.co_code != _Continued.__iter__.__code__.co_code
    return hasattr(type(value), "__next__") and (begin is None or does_more)


class Position(NamedTuple):
    """How to make an iterator again that continues at the same element.

    Another iterator that it takes its elements from, as in a ``zip``, is a part of it, and has a position of its own.
    Checkpoints have checksums of its `repr`, so the names of the class and its fields must stay.
    """

    make: Callable[..., Any]
    arguments: tuple[Any, ...]
    state: tuple[Any, ...]


def is_of_python(value: object) -> bool:
    """Return whether `position_of` knows an iterator."""
    cls: Any = type(value)
    if cls.__module__ not in ("builtins", "itertools") or not hasattr(cls, "__next__") or cls in _MANY:
        return False
    if cls.__weakrefoffset__ or cls.__dictoffset__:  # such as a generator
        return False
    try:
        position = position_of(value)
        function = position.arguments[0] if cls is _CALLS else None
        return type(_made(position)) is cls and not isinstance(function, types.BuiltinFunctionType)
    except TypeError:  # it has no position
        return False


def position_of(iterator: Any) -> Position:
    """Return the position of an iterator. It stays the same when the iterator goes on."""
    if not HAVE_PICKLES and (type(iterator).__module__ == "itertools" or isinstance(iterator, itertools.count)):
        make, arguments = reduce_iterator(iterator)
        return Position(make, arguments, ())
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        make, arguments, *state = iterator.__reduce__()
    if make in _WRAPPERS:
        arguments = tuple(one.iterator if type(one) is _Continued else one for one in arguments)
    return Position(make, arguments, tuple(_copied(one) for one in state if one is not None))


def _arguments(position: Position) -> tuple[Any, ...]:
    if position.make not in _WRAPPERS:
        return position.arguments
    return tuple(_Continued(one) if _may_rewind(one) else one for one in position.arguments)


def reduce_wrapper(value: Any) -> tuple[Any, ...] | None:
    """Return how to make an iterator such as an `enumerate` again without rewinding another. None: pickle can."""
    if type(value) not in _WRAPPERS or not any(map(_may_rewind, (position := position_of(value)).arguments)):
        return None
    return position.make, _arguments(position), *position.state


def _copied(state: Any) -> Any:
    """Return a state with copies of its lists. A `cycle` has one to which it adds the elements."""
    if type(state) is not tuple:
        return state
    return tuple(list(one) if type(one) is list else one for one in state)


def _made(position: Position) -> Any:
    """Return a new iterator."""
    made = position.make(*_arguments(position))
    for state in position.state:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            made.__setstate__(_copied(state))
    return made


def go_to(iterator: Any, position: Position) -> None:
    """Let an iterator continue at a position that it had before."""
    made = _made(position)
    if type(iterator).__dictoffset__:  # of a class derived from `itertools.count`
        now, step = (*position_of(iterator).arguments, 1)[:2]
        collections.deque(itertools.islice(iterator, round((position.arguments[0] - now) / step)), maxlen=0)
    elif type(made) is type(iterator):
        exchange(iterator, made)
    else:  # it was at the end of a list, which it has forgotten then
        collections.deque(iterator, maxlen=0)


class _Iterator(Kind):
    """An iterator of Python, such as an `itertools.count`. What it iterates over is a part of it."""

    levels = 4
    order = 2  # after what it iterates over
    has_hidden_state = True

    def parts(self, value: Any) -> Parts:
        _, arguments, states = position_of(value)
        inner = [one for state in states for one in (state if type(state) is tuple else (state,))]
        return ((f".{at}", one) for at, one in enumerate((*arguments, *inner)))

    def content(self, value: Any) -> Any:
        return position_of(value)

    def fill(self, value: Any, content: Any) -> None:
        go_to(value, content)

    def items(self, value: Any) -> object:
        return value if type(value) is itertools.count else None


ITERATOR = _Iterator()
