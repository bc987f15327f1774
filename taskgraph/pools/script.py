"""Let the standard `pickle` find the script's functions and classes in a process that has only copies of them."""

from __future__ import annotations

import pickle
import sys
from collections.abc import Sequence
from multiprocessing import spawn
from typing import Any

from taskgraph.pools.pickling import ResultPickler

_MISSING = object()
_defined: list[dict[str, Any]] = []


class ScriptDefinitions:
    """A context in which those of some definitions that come from the script are attributes of ``__main__``."""

    def __init__(self, definitions: Sequence[Any]) -> None:
        # A decorator's wrapper precedes the function whose name it has taken.
        self._named = {
            one.__qualname__: one
            for one in reversed(definitions)
            if one.__module__ == "__main__" and one.__qualname__.isidentifier()
        }
        self._script = vars(sys.modules["__main__"])

    def __enter__(self) -> None:
        self._before = {name: self._script.get(name, _MISSING) for name in self._named}
        self._script.update(self._named)
        _defined.append(self._named)

    def __exit__(self, *error: object) -> None:
        _defined.pop()
        for name, value in self._before.items():
            if value is _MISSING:
                self._script.pop(name, None)
            else:
                self._script[name] = value


def pass_on_to_subprocesses() -> None:
    """Send the current definitions to each interpreter that `multiprocessing` starts. It has no script to import."""
    original = spawn.get_preparation_data

    def get_preparation_data(name: str) -> dict[str, Any]:
        return original(name) | {"taskgraph": _DefinesWhenLoaded()}

    spawn.get_preparation_data = get_preparation_data


class _DefinesWhenLoaded:
    def __reduce__(self) -> tuple[Any, ...]:
        try:
            pickled = ResultPickler(()).dumps(_defined[-1])
        except Exception:  # they may use a handle that the initializer has opened, and the process may not need them
            return dict, ()
        return _define, (sys.path, pickled)


def _define(path: list[str], pickled: bytes) -> None:
    sys.path[:] = path
    vars(sys.modules["__main__"]).update(pickle.loads(pickled))
