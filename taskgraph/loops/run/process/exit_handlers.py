"""Call what a task gives to `atexit` once, although a restarted task registers it again.

The earlier handler would run last, and see the objects as they were at the failure.
"""

from __future__ import annotations

import atexit
import sys
import threading
import types
from collections import defaultdict
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from taskgraph.core.system.origin import is_of_program
from taskgraph.ids import TaskId
from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.state import patches
from taskgraph.state.patches import When

_REGISTER = atexit.register


def register(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Do the same as `atexit.register`."""
    caller = sys._getframe(1)
    if not _active or not is_of_program(caller.f_globals.get("__name__")):
        return _REGISTER(function, *arguments, **keywords)
    _active[-1].add(function, partial(function, *arguments, **keywords), caller)
    return function


_active: list[ExitHandlers] = []


def replace_register() -> None:
    """Replace the function for a job, also in modules of the program that have ``from atexit import register``."""
    _replace_in_program(_REGISTER, register)
    patches.note(When.JOB, "atexit.register", partial(_replace_in_program, register, _REGISTER), "imported register")
    patches.wrap(When.JOB, "atexit.register", lambda _: register)


def _replace_in_program(old: object, new: object) -> None:
    for names in [vars(module) for name, module in sys.modules.copy().items() if is_of_program(name)]:
        names.update([(name, new) for name, value in names.items() if value is old])


@dataclass(eq=False)
class _Handler:
    """A call at the exit, with the global variables of its task."""

    function: object
    call: Callable[[], object]
    thread: threading.Thread
    task: TaskId
    private: PrivateValues
    is_registered: bool = True

    def __call__(self) -> None:
        other = self.private.runs
        self.private.let_run(self.task)
        try:
            self.call()
        finally:
            self.private.let_run(self.task if other is None else other)

    def __eq__(self, other: object) -> bool:
        """Only `atexit.unregister` compares handlers. Return True if the task itself gives it the function."""
        is_meant = other == self.function and self.private.runs == self.task
        self.is_registered = self.is_registered and not is_meant
        return is_meant

    __hash__ = object.__hash__


class ExitHandlers:
    """Lets the handlers of a restarted task replace those that the same line has registered in the same step.

    Parameters
    ----------
    step_of
        Returns the step of a task, or None outside of its loops.
    """

    def __init__(self, private: PrivateValues, step_of: Callable[[TaskId], int | None]) -> None:
        self._private = private
        self._step_of = step_of
        self._registered: defaultdict[object, list[_Handler]] = defaultdict(list)

    def __enter__(self) -> None:
        _active.append(self)

    def __exit__(self, *error: object) -> None:
        _active.remove(self)

    def add(self, function: object, call: Callable[[], object], caller: types.FrameType) -> None:
        """Register a call of a function, given the frame of the program that asks for it."""
        thread, task = threading.current_thread(), self._private.runs
        if task is None:
            _REGISTER(call)
            return
        place = task, thread.name, self._step_of(task), caller.f_code, caller.f_lineno  # a restart keeps the name
        handlers = self._registered[place]
        new = _Handler(function, call, thread, task, self._private)
        earlier = next((one for one in handlers if one.is_registered and one.thread is not thread), None)
        if earlier is None:
            handlers.append(new)
            _REGISTER(new)
        else:
            vars(earlier).update(vars(new))  # it keeps its place in the order of the calls
