"""Find the objects that a program has dropped but that cannot die, because a restart needs them."""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping

from taskgraph.core.system.origin import is_of_program
from taskgraph.state.finding.walk import Rules, walk
from taskgraph.state.objects import finalizers


class KeptAlive:
    """Watches the instances of the program's classes among some objects, which are given by path."""

    def __init__(self, objects: Mapping[str, object], leave_out: tuple[type, ...]) -> None:
        self._objects = {path: one for path, one in objects.items() if is_of_program(type(one).__module__)}
        self._leave_out = leave_out

    def first(self, roots: Callable[[], Mapping[str, object]]) -> str | None:
        """Return the path of one that the roots no longer lead to, if the program would have noticed its end."""
        mortal = {
            path: one
            for path, one in self._objects.items()
            if weakref.getweakrefcount(one) or finalizers.is_defined_by(type(one))
        }
        if not mortal:
            return None
        reached = {id(value) for _, value, _ in walk(roots(), Rules(is_outside=True, refuses=False), self._leave_out)}
        with_callbacks = {id(call[1]) for call, _ in finalizers.pending_since(-1)}
        for path, one in mortal.items():
            # The weak references in a library's own tables do not count.
            is_watched = any(id(ref) in reached or type(ref) in weakref.ProxyTypes for ref in weakref.getweakrefs(one))
            has_finalizer = id(one) in with_callbacks or finalizers.is_defined_by(type(one))
            if id(one) not in reached and (is_watched or has_finalizer):
                return path
        return None
