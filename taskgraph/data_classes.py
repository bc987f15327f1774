"""A `dataclass` and a `NamedTuple` that take less than half the time to define, for the code that every job loads.

A rank defines 400 such classes. The standard decorator compiles six methods for each frozen class. This one leaves the
fields and the slots to it, compiles only ``__init__``, and shares the code of the other methods. It knows neither
``order`` nor `dataclasses.InitVar`, and a standard data class cannot inherit from a frozen one of these.

`typing.NamedTuple` compiles the text of each annotation. This one keeps the text, so it needs ``from __future__ import
annotations``. It cannot be generic.

The instances behave and pickle like the standard ones, and type checkers see the standard names.
"""

import dataclasses
from collections import namedtuple
from collections.abc import Callable
from dataclasses import MISSING, FrozenInstanceError, fields
from functools import partial
from operator import attrgetter
from reprlib import recursive_repr
from typing import TYPE_CHECKING, Any, NoReturn

__all__ = ["NamedTuple", "dataclass"]


def _dataclass(
    cls: Any = None, /, *, frozen: bool = False, slots: bool = False, kw_only: bool = False, eq: bool = True
) -> Any:
    if cls is None:
        return partial(_dataclass, frozen=frozen, slots=slots, kw_only=kw_only, eq=eq)
    cls.__doc__ = cls.__doc__ or cls.__name__  # else the standard decorator derives one from the signature
    cls = dataclasses.dataclass(cls, init=False, repr=False, eq=False, slots=slots, kw_only=kw_only)
    methods: dict[str, object] = {"__init__": _initializer(cls, frozen), "__repr__": _repr}
    if frozen:
        methods |= {"__setattr__": _refuse_assignment, "__delattr__": _refuse_deletion}
    if frozen and slots:
        methods |= {"__getstate__": _get_state, "__setstate__": _set_state}
    if eq:
        methods["__eq__"], hashed = _comparisons([one.name for one in fields(cls) if one.compare])
        methods["__hash__"] = hashed if frozen else None
    for name, method in methods.items():
        if vars(cls).get(name) is None:  # a class that defines only `__eq__` has None as its `__hash__`
            setattr(cls, name, method)
    return cls


def _initializer(cls: type[Any], frozen: bool) -> Callable[..., None]:
    names: dict[str, Any] = {"__name__": cls.__module__, "_assign": object.__setattr__}
    positional: list[str] = []
    by_keyword: list[str] = []
    body = []
    for one in fields(cls):
        name, default = one.name, f"_default_of_{one.name}"
        names[default] = one.default
        parameter, value = f"{name}={default}", name if one.init else default
        if one.default_factory is not MISSING:
            names[f"_make_{name}"] = one.default_factory
            value = f"_make_{name}() if {value} is {default} else {value}"
        elif one.default is MISSING:
            if not one.init:
                continue
            parameter = name
        if one.init:
            (by_keyword if one.kw_only else positional).append(parameter)
        body.append(f"_assign(self, {name!r}, {value})" if frozen else f"self.{name} = {value}")
    if hasattr(cls, "__post_init__"):
        body.append("self.__post_init__()")
    parameters = ", ".join(["self", *positional, *(["*", *by_keyword] if by_keyword else [])])
    exec(f"def __init__({parameters}): {'; '.join(body) or 'pass'}", names)
    initializer: Callable[..., None] = names["__init__"]
    initializer.__qualname__ = f"{cls.__qualname__}.__init__"
    return initializer


def _comparisons(names: list[str]) -> tuple[Callable[[object, object], object], Callable[[object], int]]:
    """Return ``__eq__`` and ``__hash__`` for the tuple of these fields."""

    def few(self: object) -> tuple[object, ...]:  # `attrgetter` makes tuples only of two or more
        return (getattr(self, names[0]),) if names else ()

    values = attrgetter(*names) if len(names) > 1 else few

    def equals(self: object, other: object) -> object:
        if other.__class__ is not self.__class__:
            return NotImplemented
        return self is other or values(self) == values(other)

    return equals, lambda self: hash(values(self))


@recursive_repr()
def _repr(self: Any) -> str:
    shown = ", ".join(f"{one.name}={getattr(self, one.name)!r}" for one in fields(self) if one.repr)
    return f"{type(self).__qualname__}({shown})"


def _refuse_assignment(self: object, name: str, value: object) -> NoReturn:
    raise FrozenInstanceError(f"cannot assign to field {name!r}")


def _refuse_deletion(self: object, name: str) -> NoReturn:
    raise FrozenInstanceError(f"cannot delete field {name!r}")


def _get_state(self: Any) -> list[object]:
    """Return the state in the form of the standard decorator, which stored pickles have."""
    return [getattr(self, one.name) for one in fields(self)]


def _set_state(self: Any, state: list[object]) -> None:
    for one, value in zip(fields(self), state, strict=False):  # an earlier release may have had fewer fields
        object.__setattr__(self, one.name, value)


class _NamedTupleType(type):
    def __new__(cls, name: str, bases: tuple[type, ...], namespace: dict[str, Any]) -> Any:
        if not bases:
            return super().__new__(cls, name, bases, namespace)
        if "__annotate_func__" in namespace:  # Python 3.14 and later would show no fields
            raise TypeError(f"the module of {name} needs 'from __future__ import annotations'")
        names = namespace.get("__annotations__", ())
        defaults = [namespace.pop(field) for field in names if field in namespace]
        made = namedtuple(name, names, defaults=defaults, module=namespace["__module__"])  # type: ignore[misc]
        for attribute, value in namespace.items():
            setattr(made, attribute, value)
        return made


if TYPE_CHECKING:
    from dataclasses import dataclass
    from typing import NamedTuple
else:
    dataclass, NamedTuple = _dataclass, _NamedTupleType("NamedTuple", (), {})
