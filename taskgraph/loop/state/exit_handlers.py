"""Call what a task gives to `atexit` once, although a restarted task registers it again.

The earlier handler would run last, and see the objects as they were at the failure.
"""

from __future__ import annotations

import atexit
import sys
import threading
from collections.abc import Callable
from functools import partial
from typing import Any

from taskgraph.loop.state.origin import is_of_program

_REGISTER = atexit.register


class _Handler(partial[Any]):
    """A call at the exit. It equals its function, which the program may give to `atexit.unregister`."""

    function: object

    def __eq__(self, other: object) -> bool:
        return other is self if isinstance(other, _Handler) else other == self.function

    __hash__ = object.__hash__


class ExitHandlers:
    """Lets the handlers of a restarted task replace those that the same line has registered before."""

    def __init__(self) -> None:
        self._registered: dict[object, tuple[threading.Thread, list[_Handler]]] = {}

    def begin(self) -> None:
        """Begin to notice handlers."""
        atexit.register = self._register

    def end(self) -> None:
        """Notice no more handlers."""
        atexit.register = _REGISTER

    def _register(self, function: Callable[..., Any], /, *arguments: Any, **keywords: Any) -> Any:
        caller, thread = sys._getframe(1), threading.current_thread()
        if not is_of_program(caller.f_globals.get("__name__")):
            return _REGISTER(function, *arguments, **keywords)
        place = thread.name, caller.f_code, caller.f_lineno  # all threads of a task have the same name
        owner, handlers = self._registered.get(place, (thread, []))
        while owner is not thread and handlers:
            atexit.unregister(handlers.pop())
        handler = _Handler(function, *arguments, **keywords)
        handler.function = function
        self._registered[place] = thread, [*handlers, handler]
        _REGISTER(handler)
        return function
