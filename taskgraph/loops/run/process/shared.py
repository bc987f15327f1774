"""Find what lies outside of the function with the loop, and watch what the tasks of a process share there."""

from __future__ import annotations

import sys
import types
from collections.abc import Container, Iterable, Mapping, Sequence

from taskgraph.core.protocol.paths import differing
from taskgraph.core.system.origin import is_class_of_function
from taskgraph.loops.run.process.private import PrivateValues
from taskgraph.loops.run.process.purity import look_at_caches
from taskgraph.loops.run.process.walks import reach_all
from taskgraph.state.adapter import adapter_of
from taskgraph.state.cached_results import CachedObjects, cached_functions
from taskgraph.state.cpython.names import globals_read
from taskgraph.state.digest import Prints, fingerprint
from taskgraph.state.globals import Globals
from taskgraph.state.kind import Kind
from taskgraph.state.kinds import AS_IT_IS, LOCK, OPAQUE, can_be_pickled, is_data, is_refused_by_pickle
from taskgraph.state.outside import Outside
from taskgraph.state.walk import TEACH, Refused, SharedByTasks, reach_outside


class SharedObjects(Outside):
    """The variables outside of the function that the program uses, and all objects that they lead to.

    Each task has its own values of most (`PrivateValues`). The others must stay as they are.

    Parameters
    ----------
    top
        The function that the job runs.
    frames
        Those of the functions around the loop.
    leave_out
        Types of objects to skip.
    inside
        The objects that belong to the function. Their methods are a part of the program.
    modules
        The modules that these objects refer to.
    private
        The values of the task that runs.

    Attributes
    ----------
    functions
        The code of the functions that the program uses, each with the attributes of its module.
    assigned
        The names of the global variables that these functions assign.
    variables
        The variables that the program uses.

    Raises
    ------
    SharedByTasks
        A cached function has a side effect.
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
        _look_at_compiled(used.values(), self.assigned)
        if "__subclasses__" in used.attributes:
            _look_at_subclasses(used.classes)
        self._caches = CachedObjects(self.objects, private)
        self.unlocks_arrays = used.unlocks_arrays
        self._begin()

    def _begin(self) -> None:
        """Begin to watch what must stay as it is."""
        self._watched = {
            path: value
            for path, kind in self._reached.kinds.items()
            if _may_change(kind) and (value := self._reached.objects.get(path)) is not None
            if self._private.is_shared(value)
        }
        for path, value in self._watched.items():
            if hasattr(type(value), "__next__") and not can_be_pickled(value):
                raise Refused(path, "an iterator that cannot be copied: create it within each step, or use a list")
        self._first = self._prints()

    def unseen(self) -> list[str]:
        """Return the objects of compiled libraries whose changes nobody would notice, because they cannot be copied."""
        opaque = [one for one in self._watched.items() if self._reached.kinds[one[0]] is OPAQUE]
        of_each_type = {(path, type(one)): one for path, one in (*opaque, *self._caches.results())}
        return [
            f"{path} ({cls.__name__})"
            for (path, cls), value in of_each_type.items()
            if _is_of_compiled_library(value) and is_refused_by_pickle(value)
        ]

    def _prints(self) -> Prints:
        return fingerprint(self._watched, self._leave_out, shared=True, known=self._private)

    def data(self) -> dict[str, int]:
        """Return the first checksums of arrays, tensors and tables that must stay as they are, by path."""
        return {path: number for path, number in self._first.items() if is_data(self.objects.get(path))}

    def look_for_changes(self) -> None:
        """Raise `SharedByTasks` if the loop has changed an object that must stay as it is."""
        changed = differing(self._first, self._prints()) if self._watched else []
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
                + f". {TEACH}",
            )


def _look_at_compiled(values: Mapping[str, object], assigned: Container[str]) -> None:
    """Raise `SharedByTasks` if a library compiles the value of a global variable that the program assigns."""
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


def _look_at_subclasses(classes: Mapping[str, type]) -> None:
    """Raise `SharedByTasks` if a function has derived classes from one of these, which lie outside of it."""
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
    """Return whether a value is a number, and not the time, in seconds or nanoseconds since 1970."""
    return isinstance(value, int | float) and not (1e9 < value < 1e10 or 1e18 < value < 1e19)


def _package(cls: type) -> str:
    return cls.__module__.partition(".")[0]


def _is_of_compiled_library(value: object) -> bool:
    package = _package(type(value))
    return package == "ctypes" or not (package in sys.stdlib_module_names or package == "mpi4py")


def _may_change(kind: Kind) -> bool:
    return not (kind in (AS_IT_IS, LOCK) or kind.is_fixed)
