"""Find what the tasks of a process share outside of their function, and let each have its own values there."""

from __future__ import annotations

import types
from collections.abc import Mapping, Sequence
from contextvars import copy_context

from taskgraph.loops.run.process.libraries.values import LibraryValues
from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.loops.run.process.purity import depends_on_task
from taskgraph.loops.run.process.walks import Reached, reach_all, reach_private, reached_by
from taskgraph.state.cached_results import OWN_CACHE, cached_functions
from taskgraph.state.globals import Globals
from taskgraph.state.kinds import AS_IT_IS, NAMES


def share(top: types.FunctionType, inside: Sequence[object], private: PrivateValues, libraries: LibraryValues) -> None:
    """Let the tasks of this process share what lies outside of a function, each with its own values.

    Parameters
    ----------
    inside
        The arguments of the function.
    """
    used = Globals(top.__module__)
    used.add_function(top)
    used.add_functions(inside)
    _share(used, reach_all(used, [], reach_private, is_whole=True), private, libraries)
    libraries.add_used_by({}, _with_code({f"args[{at}]": one for at, one in enumerate(inside)}))
    values = {f"the value of {one.name}": value for one, value in copy_context().items() if private.is_shared(one)}
    private.add(reach_private(values))


def share_module(home: str, private: PrivateValues, libraries: LibraryValues, module: types.ModuleType) -> None:
    """Let the tasks share also what a module contains that one of them was the first to import.

    Parameters
    ----------
    home
        The name of the module with the function that the job runs.
    """
    used = Globals(home)
    used.add_module(module)
    _share(used, reached_by(used, lambda roots: reach_private(roots, private)), private, libraries)


def _share(used: Globals, reached: Reached, private: PrivateValues, libraries: LibraryValues) -> None:
    cached, assigned = cached_functions(reached.objects, used.classes), used.changed()
    private.add((path, reached.objects[path], kind) for path, kind in reached.kinds.items() if path not in cached)
    for path, one in cached.items():
        function = one.__wrapped__
        is_own = isinstance(function, types.FunctionType) and depends_on_task(function, assigned, private)
        private.add([(path, one, OWN_CACHE if is_own else AS_IT_IS)])
    private.add((used.path(name), one, NAMES) for name, one in used.modules.items())
    private.add((f"{path}.", one, NAMES) for path, one in used.classes.items())
    libraries.add_used_by(used.functions, used.classes | _with_code(reached.objects))


def _with_code(objects: Mapping[str, object]) -> dict[str, object]:
    """Return the classes of some objects, and those of the objects that can be called, by path."""
    classes: dict[str, object] = {repr(type(one)): type(one) for one in objects.values()}
    return classes | {path: one for path, one in objects.items() if callable(one)}
