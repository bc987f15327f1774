"""Roll Python's own iterators, such as those of `builtins` and `itertools`, back to an earlier position.

These iterators cannot be rewound, but they can describe how to create an equivalent iterator (`Position`). To restore
one in place, `go_to` creates that equivalent and swaps the memory of the two objects.
"""

from __future__ import annotations

import collections
import itertools
import types
import warnings
from collections.abc import Callable
from typing import Any

from taskgraph._native.state.interpreter import exchange
from taskgraph.data_classes import NamedTuple
from taskgraph.state.cpython.itertools_fields import HAVE_PICKLES, reduce_iterator
from taskgraph.state.registry.kind import Kind, Parts

_WITH_SHARED_POSITION: tuple[Any, ...] = itertools.groupby, itertools._tee  # type: ignore[attr-defined]
"""Iterators that share their position with other iterators, and so cannot be restored on their own."""


_CALLABLE_ITERATOR: type = type(iter(int, 1))
"""The type of ``iter(function, sentinel)``. If the function is compiled, it may hold state that cannot be saved."""


_WRAPPERS: tuple[Any, ...] = enumerate, zip, map, filter, itertools.islice
"""Iterators whose constructors call `__iter__` on the iterators that they wrap."""


class _Continued:
    """A proxy for an iterator whose `__iter__` must not be called again, because that call may rewind it."""

    def __init__(self, iterator: Any) -> None:
        self.iterator = iterator

    def __iter__(self) -> _Continued:
        return self

    def __next__(self) -> Any:
        return next(self.iterator)


def _may_rewind(value: object) -> bool:
    """Return whether an object is an iterator whose `__iter__` is missing, or does more than ``return self``."""
    begin = getattr(type(value), "__iter__", None)
    does_more = isinstance(begin, types.FunctionType) and begin.__code__.co_code != _Continued.__iter__.__code__.co_code
    return hasattr(type(value), "__next__") and (begin is None or does_more)


class Position(NamedTuple):
    """A recipe for creating an iterator that continues at the same element.

    If the iterator wraps other iterators, as a ``zip`` does, these are among its parts and have their own positions.
    Checkpoints contain checksums of this tuple's `repr`, so the names of the class and its fields must not change.
    """

    make: Callable[..., Any]
    arguments: tuple[Any, ...]
    state: tuple[Any, ...]


def is_of_python(value: object) -> bool:
    """Return whether an object is one of Python's own iterators, and `go_to` can restore its position."""
    cls: Any = type(value)
    if cls.__module__ not in ("builtins", "itertools") or not hasattr(cls, "__next__") or cls in _WITH_SHARED_POSITION:
        return False
    if cls.__weakrefoffset__ or cls.__dictoffset__:  # such as a generator
        return False
    try:
        position = position_of(value)
        function = position.arguments[0] if cls is _CALLABLE_ITERATOR else None
        return type(_made(position)) is cls and not isinstance(function, types.BuiltinFunctionType)
    except TypeError:  # the iterator does not support pickling
        return False


def position_of(iterator: Any) -> Position:
    """Return the current position of an iterator. The result does not change when the iterator advances."""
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
    """Return a ``__reduce__`` result for a wrapper such as `enumerate` that does not rewind the wrapped iterator.

    Return None if ordinary pickling is safe.
    """
    if type(value) not in _WRAPPERS or not any(map(_may_rewind, (position := position_of(value)).arguments)):
        return None
    return position.make, _arguments(position), *position.state


def _copied(state: Any) -> Any:
    """Return `state` with its lists copied. The state of a `cycle` includes a list to which it keeps appending."""
    if type(state) is not tuple:
        return state
    return tuple(list(one) if type(one) is list else one for one in state)


def _made(position: Position) -> Any:
    """Return a new iterator at `position`."""
    made = position.make(*_arguments(position))
    for state in position.state:
        with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
            made.__setstate__(_copied(state))
    return made


def go_to(iterator: Any, position: Position) -> None:
    """Move an existing iterator to a saved position."""
    made = _made(position)
    # A subclass of `itertools.count` has attributes, so its memory cannot be swapped. Advance it instead.
    if type(iterator).__dictoffset__:
        now, step = (*position_of(iterator).arguments, 1)[:2]
        collections.deque(itertools.islice(iterator, round((position.arguments[0] - now) / step)), maxlen=0)
    elif type(made) is type(iterator):
        exchange(iterator, made)
    else:  # the saved iterator was exhausted, and such an iterator is recreated with another type
        collections.deque(iterator, maxlen=0)


class _Iterator(Kind):
    """One of Python's own iterators, such as an `itertools.count`. The object that it iterates over is a part."""

    levels = 4
    order = 2  # filled after the container that it iterates over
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
