"""Read and set the attributes of an object without running code of its class.

Saving or restoring an object must not have side effects, and a partly restored object may not be able to run its own
methods. So these functions access `__dict__` and slots directly, bypassing `__getattr__`, `__setattr__` and properties.
Several of them also filter out attributes, such as caches, that may change while the object's meaning stays the same.
"""

from __future__ import annotations

import enum
import functools
import re
import sys
import types
import weakref
from collections.abc import Iterable, Mapping
from operator import itemgetter
from typing import Any

import numpy as np

from taskgraph._native.state.instances import attributes_in, set_inline
from taskgraph._native.state.objects import PerType
from taskgraph.core.system.origin import is_of_program
from taskgraph.state.registry.kind import Parts

ATOMS = (
    int, float, complex, str, bytes, bool, type(None), type(Ellipsis), np.generic, np.dtype, range, slice, type,
    types.ModuleType, types.CodeType, types.FrameType, property,
)  # fmt: skip
"""The types of *atoms*: objects that are immutable, or that are part of the program's code instead of its state."""


def named(attributes: Mapping[str, object]) -> Parts:
    """Return attributes as parts: pairs of a label such as ``.weight`` and the attribute's value."""
    return zip(map(".{}".format, attributes), attributes.values(), strict=True)


def attributes_of(value: object) -> dict[str, object]:
    """Return the instance attributes of an object, including those in slots."""
    return attributes_in(value, slots_of(type(value)))


def dict_of(value: object) -> dict[str, object]:
    """Return the `__dict__` of an object, or an empty dictionary if it has none.

    This bypasses `__getattr__`, which may depend on attributes that have not been set yet. It makes an
    instance slower (`taskgraph._native.state.instances`), so use `attributes_of` to read one of the program.
    """
    try:
        found: dict[str, object] = object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return found


@PerType
def slots_of(cls: type) -> list[str]:
    """Return the names of the slots that objects of a type have."""
    found = []
    for base in cls.__mro__:
        slots = base.__dict__.get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            mangled = f"_{base.__name__.lstrip('_')}{name}" if name[:2] == "__" and name[-2:] != "__" else name
            is_field = isinstance(getattr(cls, mangled, None), _FIELDS)  # no subclass overrides it
            if is_field and name not in ("__dict__", "__weakref__"):
                found.append(mangled)
    return found


def array_attributes(array: Any) -> dict[str, object]:
    """Return the attributes of an array, which only subclasses have."""
    if type(array) is np.ndarray or isinstance(array, np.memmap):
        return {}  # the attributes of a memmap only describe its file
    if isinstance(array, np.ma.MaskedArray):
        return {name: getattr(array, name) for name in ("_mask", "_fill_value", "_hardmask")}
    return attributes_of(array)


def lasting_attributes(value: object) -> dict[str, object]:
    """Return the attributes of an object, except those that may be computed lazily when the object is read.

    The results of a `cached_property` are always omitted. For a library's object, so are attributes with "cache" in
    their name, and private attributes that are atoms. For example, a sparse matrix records in a private flag whether it
    is sorted.
    """
    is_of_user = is_of_program(type(value).__module__)
    return {
        name: one
        for name, one in attributes_of(value).items()
        if not isinstance(getattr(type(value), name, None), functools.cached_property)
        and (is_of_user or not ("cache" in name or (name[0] == "_" and issubclass(type(one), ATOMS))))
    }


def attributes_without_caches(value: object) -> dict[str, object]:
    """Return the attributes of an object, without caches that a library may leave out of its pickles."""
    cls, attributes = type(value), attributes_of(value)
    if cls.__getstate__ is object.__getstate__ or is_of_program(cls.__module__):
        return attributes
    return {name: one for name, one in attributes.items() if "cache" not in name}


def significant_attributes(value: object) -> dict[str, object]:
    """Return the attributes that show whether an object has changed: all except caches and memory addresses."""
    return {
        name: one
        for name, one in attributes_of(value).items()
        if not (_CACHES.search(name) or isinstance(getattr(type(value), name, None), functools.cached_property))
        and not (type(one) is int and one in _ADDRESSES)
    }


def has_address(value: object) -> bool:
    """Return whether an object has an integer attribute that looks like a pointer."""
    attributes = attributes_of(value).items()
    return any(type(one) is int and one in _ADDRESSES and not _CACHES.search(name) for name, one in attributes)


_CACHES = re.compile(r"cach|memo(?!ry)|hash|^_?pid$", re.IGNORECASE)
_ADDRESSES = range(1 << 32, 1 << 48, 8)


def set_attributes(value: object, old: Mapping[str, object], attributes: Mapping[str, object]) -> None:
    """Replace the attributes `old` of an object by `attributes`, in their given order.

    This calls neither the properties of the object's class nor its `__setattr__`.
    """
    cls = type(value)
    fixed = {name for name in {**old, **attributes} if isinstance(getattr(cls, name, None), _FIELDS)}
    for name in fixed:
        if name in attributes:
            object.__setattr__(value, name, attributes[name])
        elif name in old:
            object.__delattr__(value, name)
    others = {name: one for name, one in attributes.items() if name not in fixed}
    if not set_inline(value, others):
        (own := dict_of(value)).clear()
        own.update(others)


_FIELDS = types.MemberDescriptorType, types.GetSetDescriptorType
"""The descriptor types of attributes that are stored in the object itself, such as slots, and not in its `__dict__`."""


def class_data(cls: type) -> dict[str, object]:
    """Return the attributes that a class itself defines, except for methods and other descriptors."""
    if isinstance(cls, enum.EnumMeta):
        return {}  # its members cannot be assigned
    return {
        name: value
        for name, value in sorted(vars(cls).items(), key=itemgetter(0))  # deleting and re-adding changes the order
        if name[:2] != "__" and name[:5] != "_abc_" and not hasattr(type(value), "__get__")
    }


def has_attributes(value: object) -> bool:
    """Return whether a value is a number or string of a subclass that the program defines, and has a `__dict__`."""
    cls = type(value)
    return cls.__dictoffset__ != 0 and isinstance(value, int | float | complex | str) and is_of_program(cls.__module__)


def is_found_by_name(value: Any) -> bool:
    """Return whether a value is a module that can be imported by its name.

    Any other module object is treated as ordinary state, together with its variables.
    """
    return issubclass(type(value), types.ModuleType) and sys.modules.get(value.__name__) is value


def is_dead_proxy(value: object) -> bool:
    """Return whether a value is a `weakref.proxy` whose target is gone. Even `isinstance` raises for such a proxy."""
    try:
        return type(value) in weakref.ProxyTypes and value.__class__ is None
    except ReferenceError:
        return True


def defines(cls: type, names: Iterable[str]) -> bool:
    """Return whether `cls` gets one of the methods `names` from the program, as opposed to a library."""
    owners = (next((base for base in cls.__mro__ if name in vars(base)), object) for name in names)
    return any(is_of_program(owner.__module__) for owner in owners)


def builtin_type(cls: type) -> Any:
    """Return the nearest base class whose `__new__` is written in C, and so allocates the instances of `cls`."""
    return next(base for base in cls.__mro__ if isinstance(vars(base).get("__new__"), types.BuiltinFunctionType))
