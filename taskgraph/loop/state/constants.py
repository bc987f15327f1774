"""Copy those objects of libraries whose own pickles would make something else of them."""

from __future__ import annotations

import copyreg
import importlib
import sys
from collections.abc import Mapping
from typing import Any

from taskgraph.loop.state.attributes import attributes_of, builtin_type, dict_of
from taskgraph.loop.state.origin import is_of_program
from taskgraph.loop.state.views import Reduced


def reduce_of_library(value: Any) -> Reduced | None:
    """Return how to make an object again. None: pickle knows how."""
    cls = type(value)
    if id(value) in _names and (isinstance(value, type) or _is_sentinel(value)):
        return _constant, _names[id(value)]
    if isinstance(value, type) and cls in copyreg.dispatch_table:  # cloudpickle does not ask the metaclass
        found = copyreg.dispatch_table[cls](value)
        return found if isinstance(found, tuple) else None
    sympy: Any = sys.modules.get("sympy")
    if isinstance(value, getattr(sympy, "Basic", ())) and getattr(value, "_args", None):
        attributes = {name: one for name, one in attributes_of(value).items() if name not in _CACHES_OF_SYMPY}
        return _expression, (cls, attributes)
    shapely: Any = sys.modules.get("shapely")
    if isinstance(value, getattr(shapely, "Geometry", ())) and (grid := shapely.get_precision(value)):
        return _geometry, (value.__reduce__(), grid)
    chemistry: Any = sys.modules.get("rdkit.Chem")
    if cls is getattr(chemistry, "Mol", None) and not vars(value):
        options = chemistry.PropertyPickleOptions
        return cls, (value.ToBinary(options.AllProps | options.CoordsAsDouble),)
    return None


def _is_sentinel(value: object) -> bool:
    """Return whether an object has nothing but its identity, such as `dataclasses.MISSING`."""
    return builtin_type(type(value)) is object and not attributes_of(value)


_variables: dict[str, dict[str, object]] = {}
"""The variables of each module of a library, as they were before any task could assign them."""
_names: dict[int, tuple[str, str]] = {}
"""The module and the name of each of their values, by its id."""


def note_constants() -> None:
    """Note what the libraries that were imported since the last call have at module level."""
    for module in sorted(sys.modules.keys() - _variables.keys()):
        _variables[module] = {} if is_of_program(module) else dict(dict_of(sys.modules[module]))
        for name, value in _variables[module].items():
            _names.setdefault(id(value), (module, name))


def _constant(module: str, name: str) -> object:
    if name in _variables.get(module, ()):
        return _variables[module][name]
    return getattr(importlib.import_module(module), name)


_CACHES_OF_SYMPY = "_mhash", "_assumptions"


def _expression(cls: Any, attributes: Mapping[str, object]) -> object:
    """Return an expression of SymPy as it was. Its class would evaluate it: ``2*(x + 1)`` would become ``2*x + 2``."""
    expression = sys.modules["sympy"].Basic.__new__(cls)
    for name, one in attributes.items():
        object.__setattr__(expression, name, one)
    return expression


def _geometry(made: Reduced, grid: float) -> object:
    """Return a geometry of Shapely with its precision."""
    return sys.modules["shapely"].set_precision(made[0](*made[1]), grid, mode="pointwise")
