"""Note what the program's own code assigns to `os.environ` in epochs and steps, so that snapshots can hold it.

The rest of the environment belongs to the process: the launcher's variables, what libraries set for themselves, and
what setup code, an import or a cached function assigns. A new process makes these again, perhaps with other values.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Mapping
from types import FrameType
from typing import Any

from taskgraph.core.system.origin import is_of_program
from taskgraph.state.registry import patches

NAME = "os.environ"
"""Snapshots have the result of `take` under this name."""

watchers: list[Callable[[], bool]] = []
"""Each is called before the program changes a variable, and returns whether the change is state."""
written: set[str] = set()
"""The variables that the program has changed since `watch`."""

_own: dict[str, str | None] = {}
_of_process: dict[str, str | None] = {}
"""The values that those in `_own` hide. In both, None means that a variable is not set."""


def watch() -> None:
    """Notice changes from now on."""
    for name in "__setitem__", "__delitem__":
        patches.wrap(patches.When.FIRST_JOB, f"os._Environ.{name}", _noting)


def take() -> dict[str, str | None]:
    """Return the changes that are state."""
    return _own.copy()


def restore(own: Mapping[str, str | None]) -> None:
    """Make the environment differ from that of the process by exactly some changes."""
    global _own, _of_process
    if own != _own:
        values, hidden = {**_of_process, **own}, {name: _of_process.get(name, os.getenv(name)) for name in own}
        for name, value in values.items():
            os.environ.pop(name, None) if value is None else os.environ.update({name: value})
        _own, _of_process = dict(own), hidden
        if "TZ" in values:
            time.tzset()


def _noting(change: Callable[..., None]) -> Callable[..., None]:
    def noted(self: Any, key: Any, *value: Any) -> None:
        name, is_state = os.fsdecode(self.encodekey(key)), False
        if _is_by_program(sys._getframe(1)):
            written.add(name)
            is_state = True in [watcher() for watcher in watchers]
        before = _of_process.get(name, os.getenv(name))
        change(self, key, *value)
        if is_state and os.getenv(name) != before:
            _own[name], _of_process[name] = os.getenv(name), before
        elif name in _own:
            del _own[name], _of_process[name]

    return noted


def _is_by_program(frame: FrameType | None) -> bool:
    """Return whether a frame is the program's, or Python's on its behalf, in code that does not run only once."""
    while frame is not None and frame.f_globals.get("__name__") in ("os", "collections.abc", "unittest.mock"):
        frame = frame.f_back
    if frame is None or not is_of_program(frame.f_globals.get("__name__")):
        return False
    while frame is not None and not str(frame.f_globals.get("__name__")).startswith("taskgraph.core"):
        name, names = frame.f_code.co_name, frame.f_globals
        if name == "_find_and_load" or hasattr(type(names.get(name)), "cache_info"):
            return False
        frame = frame.f_back
    return True
