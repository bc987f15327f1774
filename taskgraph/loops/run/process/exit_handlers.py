"""Run each `atexit` handler of a task only once, although a restarted task registers it again.

Otherwise both handlers would run. The one from before the failure would run last, and see its objects as they were at
the failure. So `atexit.register` is replaced during a job, and the new handler takes the place of the old one.
"""

from __future__ import annotations

import atexit
import sys
import threading
import types
from collections import defaultdict
from collections.abc import Callable
from functools import partial
from typing import Any

from taskgraph.core.system.origin import is_of_program, possible_modules
from taskgraph.data_classes import dataclass
from taskgraph.ids import TaskId
from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.state.registry import patches
from taskgraph.state.registry.patches import When

_REGISTER = atexit.register


def register(function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
    """Register an exit handler like `atexit.register`, but pass the program's handlers to the active `ExitHandlers`."""
    caller = sys._getframe(1)
    if not _active or not is_of_program(caller.f_globals.get("__name__")):
        return _REGISTER(function, *arguments, **keywords)
    _active[-1].add(function, partial(function, *arguments, **keywords), caller)
    return function


_active: list[ExitHandlers] = []


def replace_register() -> None:
    """Replace `atexit.register` until the job ends, also where the program has ``from atexit import register``."""
    _replace_in_program(_REGISTER, register)
    patches.note(When.JOB, "atexit.register", partial(_replace_in_program, register, _REGISTER), "imported register")
    patches.wrap(When.JOB, "atexit.register", lambda _: register)


def _replace_in_program(old: object, new: object) -> None:
    for names in [vars(module) for name, module in possible_modules().items() if is_of_program(name)]:
        names.update([(name, new) for name, value in names.items() if value is old])


@dataclass(eq=False)
class _Handler:
    """An exit handler that runs with the global variables of the task that registered it."""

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
        """Return whether `other` is this handler's function and its task is running. If so, mark it as unregistered.

        Only `atexit.unregister` compares handlers, and it removes those that are equal to its argument. A task can thus
        unregister its own handlers, but not those of other tasks.
        """
        is_meant = other == self.function and self.private.runs == self.task
        self.is_registered = self.is_registered and not is_meant
        return is_meant

    __hash__ = object.__hash__


class ExitHandlers:
    """Lets each handler of a restarted task replace the one that the same line registered in the same step.

    Parameters
    ----------
    step_of
        Returns the current step of a task, or None if the task is outside its loops.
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
        """Register `call`, which is `function` bound to its arguments. `caller` is the frame that registers it."""
        thread, task = threading.current_thread(), self._private.runs
        if task is None:
            _REGISTER(call)
            return
        # A restarted task runs in a new thread with the same name. So a handler with the same key but another thread
        # object was registered before the restart.
        place = task, thread.name, self._step_of(task), caller.f_code, caller.f_lineno
        handlers = self._registered[place]
        new = _Handler(function, call, thread, task, self._private)
        earlier = next((one for one in handlers if one.is_registered and one.thread is not thread), None)
        if earlier is None:
            handlers.append(new)
            _REGISTER(new)
        else:
            vars(earlier).update(vars(new))  # update in place, to keep the order in which the handlers run
