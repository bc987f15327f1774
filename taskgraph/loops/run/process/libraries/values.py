"""Give each task its own values of the variables that the program changes inside libraries and compiled code.

`Search` finds the library variables that the program may change, and this module adds them to `PrivateValues`. Some
variables that a library's own functions change turn out to belong to the process. All tasks share them from then on:

Rule 1: a variable is shared if an import changes it, as with a table of file formats. Python imports a module only once
for all tasks. See `LibraryValues.traced` for an import in another thread.

Rule 2: a variable is shared if its new value cannot be pickled, as with a connection. The user gets a warning. The
setup flags of the same module, such as ``_initialized``, become shared too, so that they stay consistent with the
variable.
"""

from __future__ import annotations

import importlib
import io
import os
import threading
import types
import weakref
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, suppress
from typing import Any

import cloudpickle
import numpy as np

from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.core.system.origin import is_of_program
from taskgraph.loops.run.hints import hints
from taskgraph.loops.run.process.libraries.import_trace import ImportTrace
from taskgraph.loops.run.process.libraries.options import known_setters
from taskgraph.loops.run.process.libraries.statics import StaticValues
from taskgraph.loops.run.process.private import FirstContent, PrivateValues
from taskgraph.loops.run.process.walks import reach_data
from taskgraph.loops.variables.within_libraries.search import SET_UP, Search, SearchResult
from taskgraph.loops.variables.within_libraries.variable import KINDS, Attribute, warn_of_shared
from taskgraph.state.objects.constants import note_constants
from taskgraph.state.objects.kinds import AS_IT_IS, can_be_pickled
from taskgraph.state.registry.attributes import is_found_by_name
from taskgraph.state.registry.kind import Kind


class LibraryValues:
    """Adds the library variables and static variables that the program may change to `PrivateValues`."""

    def __init__(self, private: PrivateValues) -> None:
        self._imported: list[str] = []
        self._private = private
        self._search = Search(private, hints, known_setters)
        # For each path, the library module whose functions change it. Paths that the program assigns are absent.
        self._homes: dict[str, str] = {}
        self._paths: list[str] = []
        self._examined: set[str] = set()
        # Static variables are added before `begin_program`, so that they are not compared between the processes. Any
        # pointers in them would differ.
        self._statics = StaticValues(private)
        note_constants()
        private.begin_program()
        private.of_tasks = self._of_tasks

    def add_used_by(self, functions: Mapping[types.CodeType, Mapping[str, Any]], objects: Mapping[str, object]) -> None:
        """Add the library variables that the program's `functions` and `objects` may change (`Search.from_program`)."""
        self._add(self._search.from_program(functions, objects))

    def add_imported(self, modules: Iterable[str], changed: Iterable[str]) -> None:
        """Add the variables that the program may change in newly imported `modules`.

        `changed` has the paths of the objects that the import has changed, to which rule 1 applies.
        """
        self._private.leave_to_process(path for path in changed if path in self._homes)
        note_constants()
        for name in sorted(modules):
            if found := self._search.from_import(name):
                self._imported.append(name)
                self._add(found)
        self._statics.begin()
        self._statics.add_loaded()

    def traced(self, on_change: Callable[[types.FrameType, str, Any, Any], None]) -> AbstractContextManager[None]:
        """Apply rule 1 to an import in this thread, which runs beside the tasks, if it adds to an untouched table.

        Other variables have state of a task, or may get some. They stay private, and `on_change` gets their changes.
        """

        def changed(frame: types.FrameType, path: str, before: Any, after: Any) -> None:
            is_table = path in self._homes and isinstance(self._private.objects[path], Collection)
            if is_table and self._private.is_untouched(path, before):
                self._private.leave_to_process([path])
            else:
                on_change(frame, path, before, after)

        homes = {path: self._homes.get(path, path.rpartition(".")[0]) for path in list(self._paths)}
        return ImportTrace(self._private, homes, changed).of_this_thread()

    @property
    def loaded(self) -> tuple[str, ...]:
        """The modules and shared objects that were loaded since the job began, and in which variables are tracked."""
        return *self._imported, *self._statics.loaded

    def load(self, names: Iterable[str]) -> None:
        """Load the modules and shared objects that another process listed in `loaded`. A snapshot refers to them."""
        for name in names:
            if os.path.isabs(name):
                self._statics.load(name)
            elif name not in self._imported:
                with suppress(ImportError):
                    importlib.import_module(name)

    def begin(self) -> None:
        """Start to watch for shared objects that the program loads."""
        self._statics.begin()

    def end(self) -> None:
        """Prepare the static variables for the rest of the script, after the job (`StaticValues.end`)."""
        self._statics.end()

    def _add(self, variables: Iterable[SearchResult]) -> None:
        added: list[tuple[str, object, Kind]] = []
        for name, value, home in variables:
            path, kind = self._private.unused(name), KINDS.get(type(value))
            objects = [(path, value, kind)] if kind else list(reach_data({path: value}, self._private))
            self._private.add(objects)
            added += objects
            self._paths += (one for one, value, _ in objects if self._private.objects.get(one) is value)
            if home is not None:
                self._homes.update((one, home) for one, *_ in objects)
        self._private.add(_library_objects_in(added))
        for name in sorted(self._search.seeds - self._examined):
            self._examined.add(name)
            warn_of_shared(f"the generator of {name}")

    def _of_tasks(self, changed: list[FirstContent], is_to_save: bool) -> list[FirstContent]:
        """Apply rule 2 to the `changed` objects, and return those that remain private.

        An object is checked when it first changes, and again whenever it is about to be saved.
        """
        own = [one for one in changed if one.path in self._homes]
        if not own:
            return changed
        for one in own:
            if (is_to_save or one.path not in self._examined) and one.value in self._private:
                self._examined.add(one.path)
                self._examine(one, [other for other in own if self._homes[other.path] == self._homes[one.path]])
        return [one for one in changed if one.value in self._private]

    def _examine(self, one: FirstContent, neighbors: list[FirstContent]) -> None:
        """Apply rule 2 to the changed object `one`. `neighbors` are all changed objects of the same module."""
        if not _can_be_copied(one.kind.content(one.value), self._private):
            warn_of_shared(one.path)
            self._private.leave_to_process(other.path for other in neighbors if other is one or _is_flag(other))


def _library_objects_in(objects: Iterable[tuple[str, object, Kind]]) -> Iterator[tuple[str, object, Kind]]:
    """Yield the library objects that the containers among `objects` hold initially.

    Once such an object is registered, a snapshot refers to it by its path, so a restore does not replace it with a
    copy.
    """
    for path, value, kind in objects:
        for label, part in kind.parts(value):
            module = part.__module__ if isinstance(part, type | types.FunctionType) else type(part).__module__
            if not (checksum_of_atoms((part,)) or is_found_by_name(part) or is_of_program(str(module))):
                yield path + label, part, AS_IT_IS


def _is_flag(start: FirstContent) -> bool:
    """Return whether a variable is a setup flag: its value is True, and its name suggests a one-time setup."""
    is_true = isinstance(start.value, Attribute) and start.value.get() is True
    return is_true and bool(SET_UP.search(start.path.rpartition(".")[2]))


def _can_be_copied(content: object, private: PrivateValues) -> bool:
    """Return whether the library objects within `content` can be pickled. The program's own objects are skipped."""

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def persistent_id(self, value: object) -> int | None:
            module = value.__module__ if type(value) is types.FunctionType else type(value).__module__
            is_kept = value in private or private.is_shared(value) or isinstance(value, _KEPT)
            return 0 if is_kept or is_of_program(module) or str(module).startswith("taskgraph") else None

    return can_be_pickled(content, Pickler(io.BytesIO()).dump)


_KEPT = np.ndarray, type(threading.Lock()), type(threading.RLock()), weakref.ref
