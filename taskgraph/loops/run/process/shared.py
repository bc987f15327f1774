"""Find the state outside the function that contains a loop, and check that the loop leaves the shared part unchanged.

Each task has its own content of most objects outside the function (`private.py`). The remaining objects, such as very
large arrays, are shared by the tasks of a process and are not saved. A change to one of them would leak into other
tasks and be lost in a failure, so their checksums are compared at each snapshot. This module also rejects other ways
for tasks to affect each other: caches with side effects, globals that are compiled into a function, and
``__subclasses__()``.
"""

from __future__ import annotations

import sys
import types
from collections.abc import Callable, Container, Iterable, Mapping, Sequence

from taskgraph.core.protocol.paths import differing
from taskgraph.core.system.origin import is_class_of_function
from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.loops.run.process.purity import look_at_caches
from taskgraph.loops.run.process.walks import reach_all
from taskgraph.state.cpython.names import globals_read
from taskgraph.state.finding.cached_results import CachedObjects, cached_functions
from taskgraph.state.finding.digest import Prints, fingerprint
from taskgraph.state.finding.kept_alive import KeptAlive
from taskgraph.state.finding.outside import Outside
from taskgraph.state.finding.walk import REGISTER_ADVICE, Refused, SharedByTasks, reach_outside
from taskgraph.state.objects.kinds import AS_IT_IS, LOCK, OPAQUE, can_be_pickled, is_data, is_refused_by_pickle
from taskgraph.state.registry.adapter import adapter_of
from taskgraph.state.registry.kind import Kind
from taskgraph.state.source.globals import Globals


class SharedObjects(Outside):
    """The variables outside the function that the program uses, and all objects reachable from them.

    Each task has its own content of most of these objects (`PrivateValues`). The others must not change.

    Parameters
    ----------
    top
        The function that the job runs.
    frames
        The frames of the function that contains the loop, and of its callers up to `top`.
    leave_out
        Types of objects to skip.
    inside
        The objects reachable from the local variables. The code of their methods is searched for globals too.
    modules
        The modules that the objects in `inside` refer to.
    private
        Each task's own contents of the objects outside the function.

    Attributes
    ----------
    functions
        The code of each function that the program uses, mapped to the namespace of its module.
    assigned
        The names of the global variables that these functions assign.
    variables
        The variables that the program uses: for each path, the namespace and the name in it.

    Raises
    ------
    SharedByTasks
        A cached function has a side effect, or the tasks could affect each other through a compiled function or
        ``__subclasses__()``.
    """

    def __init__(
        self,
        top: types.FunctionType,
        frames: Sequence[types.FrameType],
        leave_out: tuple[type, ...],
        inside: Iterable[object],
        modules: list[types.ModuleType],
        private: PrivateValues,
    ) -> None:
        super().__init__()
        self._leave_out, self._private = leave_out, private
        used = Globals(top.__module__)
        used.add_function(top)
        used.add_functions([*inside, *modules])
        for one in frames:
            used.add_code(one.f_code, one.f_globals)
        self._reached = reach_all(used, modules, lambda roots: reach_outside(roots, leave_out, modules))
        self.objects = self._reached.objects | self.objects
        self.variables = used.shared
        self.constants = tuple((path, repr(one)) for path, one in used.values().items() if _is_constant(one))
        self.functions, self.assigned = used.functions, used.assigned()
        self.cached = cached_functions(used.values(), used.classes)
        look_at_caches(self.cached)
        _check_compiled(used.values(), self.assigned)
        if "__subclasses__" in used.attributes:
            _check_subclasses(used.classes)
        self._caches = CachedObjects(self.objects, private)
        self.unlocks_arrays = used.unlocks_arrays
        self._begin()

    def _begin(self) -> None:
        """Select the shared objects that could change, and record their first checksums."""
        self._watched = {
            path: value
            for path, kind in self._reached.kinds.items()
            if _may_change(kind) and (value := self._reached.objects.get(path)) is not None
            if self._private.is_shared(value)
        }
        for path, value in self._watched.items():
            if hasattr(type(value), "__next__") and not can_be_pickled(value):
                raise Refused(path, "an iterator that cannot be copied: create it within each step, or use a list")
        self._first = self._checksums()
        self._kept_alive = KeptAlive(self.objects, self._leave_out)

    def kept_alive(self, variables: Callable[[], Mapping[str, object]]) -> str | None:
        """Return the path of an object that the task has dropped, and whose end the program would have noticed.

        It cannot end, since other tasks and restarts need it. `variables` returns those of the function.
        """
        outside = {path: names[name] for path, (names, name) in self.variables.items() if name in names}
        return self._kept_alive.first(lambda: {**outside, **variables()})

    def unseen(self) -> list[str]:
        """Describe the shared objects of compiled libraries that cannot be pickled. Changes to them go undetected."""
        opaque = [one for one in self._watched.items() if self._reached.kinds[one[0]] is OPAQUE]
        of_each_type = {(path, type(one)): one for path, one in (*opaque, *self._caches.results())}
        return [
            f"{path} ({cls.__name__})"
            for (path, cls), value in of_each_type.items()
            if _is_of_compiled_library(value) and is_refused_by_pickle(value)
        ]

    def _checksums(self) -> Prints:
        return fingerprint(self._watched, self._leave_out, shared=True, known=self._private)

    def data(self) -> dict[str, int]:
        """Return the first checksums of the shared arrays, tensors and tables, by path."""
        return {path: number for path, number in self._first.items() if is_data(self.objects.get(path))}

    def look_for_changes(self) -> None:
        """Raise `SharedByTasks` if the loop has changed a shared object or a cached result."""
        changed = differing(self._first, self._checksums()) if self._watched else []
        changed = changed or self._caches.changed()
        if changed and adapter_of(cls := type(self.objects.get(changed[0]))).source:
            raise SharedByTasks(
                changed[0],
                f"compiled by {_package(cls)}, and uses a global variable that the loop changes. After a failure it "
                "would be compiled again, with another value: pass the value as an argument",
            )
        if changed:
            raise SharedByTasks(
                changed[0],
                "changed by the loop, but is defined outside the function, where the tasks of a process share it: "
                "create or copy it inside the function that has the loop, or pass it as an argument"
                + (f". The same applies to {', '.join(changed[1:10])}" if changed[1:] else "")
                + f". {REGISTER_ADVICE}",
            )


def _check_compiled(values: Mapping[str, object], assigned: Container[str]) -> None:
    """Raise `SharedByTasks` if a JIT-compiled function among `values` reads a global variable in `assigned`.

    The compiler freezes the variable's value, and all tasks of the process then use that value.
    """
    for path, value in values.items():
        source = adapter_of(type(value)).source
        function = source and source(value)
        for name, _ in globals_read(function.__code__) if function else ():
            if name in assigned:
                raise SharedByTasks(
                    path,
                    f"compiled by {_package(type(value))} once for all tasks of this process, with the value that "
                    f"{name} has at that time: pass {name} as an argument",
                )


def _check_subclasses(classes: Mapping[str, type]) -> None:
    """Raise `SharedByTasks` if a function has defined a subclass of one of the module-level `classes`.

    Each task defines its own subclass, so ``__subclasses__()`` would also list the subclasses of other tasks.
    """
    for path, cls in classes.items():
        subclasses: list[type] = type.__subclasses__(cls)
        for one in subclasses:
            if is_class_of_function(one):
                raise SharedByTasks(
                    path,
                    f"a class whose __subclasses__() contains the {one.__name__} of each task of this process: define "
                    f"{one.__name__} at module level",
                )


def _is_constant(value: object) -> bool:
    """Return whether `value` is a number that does not look like a Unix timestamp in seconds or nanoseconds."""
    return isinstance(value, int | float) and not (1e9 < value < 1e10 or 1e18 < value < 1e19)


def _package(cls: type) -> str:
    return cls.__module__.partition(".")[0]


def _is_of_compiled_library(value: object) -> bool:
    package = _package(type(value))
    return package == "ctypes" or not (package in sys.stdlib_module_names or package == "mpi4py")


def _may_change(kind: Kind) -> bool:
    return not (kind in (AS_IT_IS, LOCK) or kind.is_fixed)
