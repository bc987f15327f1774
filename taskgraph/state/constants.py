"""Pickle the classes and sentinels of libraries by the names of their variables. A copy would be another object."""

from __future__ import annotations

import copyreg
import importlib
import sys
from typing import Any

from taskgraph.core.system.origin import is_of_program
from taskgraph.state.attributes import attributes_of, builtin_type, dict_of
from taskgraph.state.kind import Reduced


def reduce_constant(value: Any) -> Reduced | None:
    """Return how to make an object again. None: pickle knows how."""
    cls = type(value)
    if id(value) in NAMES and (isinstance(value, type) or is_sentinel(value)):
        return _constant, NAMES[id(value)]
    if isinstance(value, type) and cls in copyreg.dispatch_table:  # cloudpickle does not ask the metaclass
        found = copyreg.dispatch_table[cls](value)
        return found if isinstance(found, tuple) else None
    return _as_attribute(value) if isinstance(value, type) else None


def _as_attribute(cls: type) -> Reduced | None:
    """Return how to find a class that a class of its library has, although its name does not say so."""
    owners = (one for one in _variables.get(cls.__module__, {}).values() if isinstance(one, type))
    return next(((getattr, (one, cls.__name__)) for one in owners if vars(one).get(cls.__name__) is cls), None)


def is_sentinel(value: object) -> bool:
    """Return whether an object has nothing but its identity, such as `dataclasses.MISSING`."""
    return builtin_type(type(value)) is object and not attributes_of(value)


_variables: dict[str, dict[str, object]] = {}
"""The variables of each module of a library, as they were before any task could assign them."""
NAMES: dict[int, tuple[str, str]] = {}
"""The module and the name of each of their values, by its id."""


def note_constants() -> None:
    """Note what the libraries that were imported since the last call have at module level."""
    for module in sorted(sys.modules.keys() - _variables.keys()):
        _variables[module] = {} if is_of_program(module) else dict(dict_of(sys.modules[module]))
        for name, value in _variables[module].items():
            NAMES.setdefault(id(value), (module, name))


def _constant(module: str, name: str) -> object:
    if name in _variables.get(module, ()):
        return _variables[module][name]
    return getattr(importlib.import_module(module), name)
