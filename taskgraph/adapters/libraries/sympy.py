"""SymPy: the class of an expression would evaluate it, so ``2*(x + 1)`` would come back as ``2*x + 2``.

Tested with 1.14.
"""

from __future__ import annotations

from collections.abc import Mapping
from importlib import import_module
from typing import Any

from taskgraph.adapters import attributes_of, declare, imported, require

_CACHES = "_mhash", "_assumptions"


def _reduce(value: Any) -> tuple[Any, ...] | None:
    if not getattr(value, "_args", None):
        return None
    return _expression, (type(value), {name: one for name, one in attributes_of(value).items() if name not in _CACHES})


def _expression(cls: Any, attributes: Mapping[str, object]) -> object:
    expression = imported("sympy.Basic").__new__(cls)
    for name, one in attributes.items():
        object.__setattr__(expression, name, one)
    return expression


# A checkpoint may load this module before the program has imported SymPy.
require("SymPy 1.14", import_module("sympy").Basic, "_args")
declare("sympy.Basic", reduce=_reduce)
