"""Pickle the classes and sentinels of libraries by the names of the variables that hold them.

Libraries compare such objects by identity, as in ``default is dataclasses.MISSING``. An ordinary pickle would load as a
copy, for which the comparison fails.
"""

from __future__ import annotations

import copyreg
import importlib
import sys
from typing import Any

from taskgraph.core.system.origin import is_of_program
from taskgraph.state.registry.attributes import attributes_of, builtin_type, dict_of
from taskgraph.state.registry.kind import Reduced


def reduce_constant(value: Any) -> Reduced | None:
    """Return a ``__reduce__`` result that looks up a class or sentinel, or None to use ordinary pickling."""
    cls = type(value)
    if id(value) in NAMES and (isinstance(value, type) or is_sentinel(value)):
        return _constant, NAMES[id(value)]
    # cloudpickle ignores the reducer that `copyreg` has for a metaclass, so call that reducer here.
    if isinstance(value, type) and cls in copyreg.dispatch_table:
        found = copyreg.dispatch_table[cls](value)
        return found if isinstance(found, tuple) else None
    return _as_attribute(value) if isinstance(value, type) else None


def _as_attribute(cls: type) -> Reduced | None:
    """Return a ``__reduce__`` result that looks `cls` up as an attribute of another class of its module, or None.

    This finds nested classes whose qualified names do not show the nesting.
    """
    owners = (one for one in _variables.get(cls.__module__, {}).values() if isinstance(one, type))
    return next(((getattr, (one, cls.__name__)) for one in owners if vars(one).get(cls.__name__) is cls), None)


def is_sentinel(value: object) -> bool:
    """Return whether an object has no state besides its identity, such as `dataclasses.MISSING`."""
    return builtin_type(type(value)) is object and not attributes_of(value)


_variables: dict[str, dict[str, object]] = {}
"""The variables of each library module, as they were before any task could assign them."""
NAMES: dict[int, tuple[str, str]] = {}
"""The module and the variable name of each value in `_variables`, by the id of the value."""


def note_constants() -> None:
    """Record the module-level variables of the libraries that were imported since the last call."""
    for module in sorted(sys.modules.keys() - _variables.keys()):
        _variables[module] = {} if is_of_program(module) else dict(dict_of(sys.modules[module]))
        for name, value in _variables[module].items():
            NAMES.setdefault(id(value), (module, name))


def _constant(module: str, name: str) -> object:
    module = "types" if module == "_types" else module  # only some versions of Python have the second
    if name in _variables.get(module, ()):
        return _variables[module][name]
    return getattr(importlib.import_module(module), name)
