"""Frozen data classes that are cheap to define.

``dataclass(frozen=True)`` compiles six methods for each class, which takes longer than importing a typical module.
Every rank defines over a hundred such classes at each launch, and calls few of these methods. So `frozen` lets
`dataclasses` generate each method when it is first used.

Only the type checker rejects an assignment to a field. Classes that users handle, or that are pickled into checkpoints,
are therefore ordinary data classes.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any, TypeVar, dataclass_transform, overload

T = TypeVar("T")

_NO_METHODS = {"init": False, "repr": False, "eq": False, "slots": True}
_OPTIONS = {"__init__": "init", "__repr__": "repr", "__eq__": "eq", "__hash__": "unsafe_hash"}
"""The option of `dataclass` that generates each method."""


class _DeferredMethod:
    """Replaces itself with the method that `dataclass` generates for an empty subclass, which has the same fields."""

    def __init__(self, cls: type, name: str) -> None:
        self._cls, self._name = cls, name

    def __get__(self, instance: object, owner: type | None = None) -> Any:
        cls, name = self._cls, self._name
        subclass = type(cls.__name__, (cls,), {"__doc__": cls.__doc__})
        subclass = dataclass(**_NO_METHODS | {_OPTIONS[name]: True})(subclass)
        method = vars(subclass)[name]  # without a reference to the class, a collection could empty its namespace
        setattr(cls, name, method)
        return method.__get__(instance, owner)


@overload
def frozen(cls: type[T], /) -> type[T]: ...
@overload
def frozen(*, kw_only: bool) -> Callable[[type[T]], type[T]]: ...
@dataclass_transform(frozen_default=True, field_specifiers=(field,))
def frozen(cls: type[T] | None = None, /, *, kw_only: bool = False) -> Any:
    """Make a class a hashable data class with slots."""
    if cls is None:
        return partial(frozen, kw_only=kw_only)
    cls.__doc__ = cls.__doc__ or cls.__name__  # or `dataclass` would make one, which takes milliseconds
    cls = dataclass(**_NO_METHODS, kw_only=kw_only)(cls)
    for name in _OPTIONS.keys() - vars(cls).keys():
        setattr(cls, name, _DeferredMethod(cls, name))
    return cls
