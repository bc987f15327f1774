"""Save an object that cannot be pickled, such as the factors of a matrix, as the call that made it.

Adapters name the functions (`Libraries.makers`). Their calls are recorded only while a graph runs.
"""

from __future__ import annotations

import pkgutil
import sys
from collections.abc import Callable
from functools import partial
from typing import Any

import numpy as np

from taskgraph.data_classes import NamedTuple
from taskgraph.state.registry import patches
from taskgraph.state.registry.adapter import libraries
from taskgraph.state.registry.kind import Reduced
from taskgraph.state.registry.patches import When


class _Call(NamedTuple):
    result: object
    function: str
    arguments: list[Any]
    keywords: dict[str, Any]


_FEW = 64
"""With more live results, the dropped ones are released only whenever their number has doubled."""
_calls: dict[int, _Call] = {}
_UNUSED = (lambda call: sys.getrefcount(call.result))(_Call([], "", [], {}))


def record_calls() -> None:
    """Record the calls of the functions that have been imported so far, until the patches of a graph are undone."""
    for name in libraries.makers:
        patches.wrap(When.GRAPH, name, partial(_recording, name))


def _recording(name: str, function: Callable[..., object]) -> Callable[..., object]:
    def record(*arguments: Any, **keywords: Any) -> object:
        if len(_calls) & (len(_calls) + 1) == 0 or len(_calls) < _FEW:
            forget_unused()
        copies = [one.copy() if isinstance(one, np.ndarray) else one for one in arguments]
        result = function(*arguments, **keywords)
        _calls[id(result)] = _Call(result, name, copies, keywords)
        return result

    return record


def forget_unused() -> None:
    """Release the results that the program has dropped, with their arguments."""
    for key in [key for key, call in list(_calls.items()) if sys.getrefcount(call.result) <= _UNUSED]:
        _calls.pop(key, None)


def reduce_call(value: object) -> Reduced | None:
    """Return how to make an object again, or None if no recorded call has returned it."""
    call = _calls.get(id(value))
    return None if call is None else (call_again, call[1:])


def call_again(name: str, arguments: list[Any], keywords: dict[str, Any]) -> object:
    """Repeat a call. Its module may not have been imported yet."""
    pkgutil.resolve_name(name)
    record_calls()
    return pkgutil.resolve_name(name)(*arguments, **keywords)
