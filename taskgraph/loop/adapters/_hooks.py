"""Get between the steps of a library that has no callback in the right place."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Any

from taskgraph.errors import UsageError
from taskgraph.loop.state.register import register


def require(tested: str, obj: object, *names: str) -> None:
    """Raise `UsageError` unless an object has the attributes that its adapter needs. `tested` has them."""
    for name in names:
        if not hasattr(obj, name):
            raise UsageError(
                f"the adapter of taskgraph needs {type(obj).__name__}.{name}, which this version lacks: it was tested "
                f"with {tested}"
            )


def wrap(obj: object, name: str, wrapper: Callable[..., Any]) -> None:
    """Replace a method of one object. `wrapper` gets the method, and then its arguments."""
    setattr(obj, name, _Wrapped(wrapper, getattr(obj, name)))


@contextmanager
def wrapped(obj: object, **wrappers: Callable[..., Any]) -> Iterator[None]:
    """Replace methods in this way for a while."""
    own = {name: vars(obj)[name] for name in wrappers if name in vars(obj)}
    for name, wrapper in wrappers.items():
        wrap(obj, name, wrapper)
    try:
        yield
    finally:
        for name in wrappers:
            vars(obj).pop(name, None)
        vars(obj).update(own)


class _Wrapped:
    """A copy of its object, as by `pickle` or `copy.deepcopy`, gets the plain method."""

    def __init__(self, wrapper: Callable[..., Any], method: Callable[..., Any]) -> None:
        self._wrapper, self.__wrapped__ = wrapper, method

    def __call__(self, *arguments: Any, **keywords: Any) -> Any:
        return self._wrapper(self.__wrapped__, *arguments, **keywords)

    def __reduce__(self) -> tuple[Any, ...]:
        return partial, (self.__wrapped__,)


register(_Wrapped, scratch=True)
