"""Give each task its own values of the variables that the program changes within libraries and compiled code.

Some turn out to belong to the process, and are left to it from then on:

Rule 1: what an import changes, such as a table of formats. Python imports a module once for all tasks.
Rule 2: what cannot be copied, such as a connection, and the flags of its module. The user gets a warning.
"""

from __future__ import annotations

import importlib
import io
import os
import re
import threading
import types
import weakref
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

import cloudpickle
import numpy as np

from taskgraph._native.state.objects import checksum_of_atoms
from taskgraph.core.system.origin import is_of_program
from taskgraph.loops.run.hints import hints
from taskgraph.loops.run.process.libraries.options import known_setters
from taskgraph.loops.run.process.libraries.statics import StaticValues
from taskgraph.loops.run.process.private import FirstContent, PrivateValues
from taskgraph.loops.run.process.walks import reach_data
from taskgraph.loops.variables.within_libraries.search import Search, SearchResult
from taskgraph.loops.variables.within_libraries.variable import KINDS, Attribute, warn_of_shared
from taskgraph.state.attributes import is_found_by_name
from taskgraph.state.constants import note_constants
from taskgraph.state.kind import Kind
from taskgraph.state.kinds import AS_IT_IS, can_be_pickled

_SET_UP = re.compile("init|load|regist|patch|install|start|set_?up", re.IGNORECASE)
"""The names of flags by which a library sets up its process once."""


class LibraryValues:
    """Adds such variables to what each task has for itself."""

    def __init__(self, private: PrivateValues) -> None:
        self._imported: list[str] = []
        self._private = private
        self._search = Search(private, hints, known_setters)
        self._homes: dict[str, str] = {}  # the module of each path, unless the program itself assigns it
        self._examined: set[str] = set()
        self._statics = StaticValues(private)  # before the program, because pointers differ between the processes
        note_constants()
        private.begin_program()
        private.of_tasks = self._of_tasks

    def add_used_by(self, functions: Mapping[types.CodeType, Mapping[str, Any]], objects: Mapping[str, object]) -> None:
        """Add what a part of the program may change (`Search.from_program`)."""
        self._add(self._search.from_program(functions, objects))

    def add_imported(self, modules: Iterable[str], changed: Iterable[str]) -> None:
        """Add what the program may change of new modules, given the paths of what their import has changed."""
        self._private.leave_to_process(path for path in changed if path in self._homes)
        note_constants()
        for name in sorted(modules):
            if found := self._search.from_import(name):
                self._imported.append(name)
                self._add(found)
        self._statics.begin()
        self._statics.add_loaded()

    @property
    def loaded(self) -> tuple[str, ...]:
        """The modules and shared objects with such variables that were loaded since the job began."""
        return *self._imported, *self._statics.loaded

    def load(self, names: Iterable[str]) -> None:
        """Load what another process had `loaded`. A saved state refers to it."""
        for name in names:
            if os.path.isabs(name):
                self._statics.load(name)
            elif name not in self._imported:
                with suppress(ImportError):
                    importlib.import_module(name)

    def begin(self) -> None:
        """Begin to notice the shared objects that the program loads."""
        self._statics.begin()

    def end(self) -> None:
        """Give the process back to the script."""
        self._statics.end()

    def _add(self, variables: Iterable[SearchResult]) -> None:
        added: list[tuple[str, object, Kind]] = []
        for name, value, home in variables:
            path, kind = self._private.unused(name), KINDS.get(type(value))
            objects = [(path, value, kind)] if kind else list(reach_data({path: value}, self._private))
            self._private.add(objects)
            added += objects
            if home is not None:
                self._homes.update((one, home) for one, *_ in objects)
        self._private.add(_others_within(added))
        for name in sorted(self._search.seeds - self._examined):
            self._examined.add(name)
            warn_of_shared(f"the generator of {name}")

    def _of_tasks(self, changed: list[FirstContent], is_to_save: bool) -> list[FirstContent]:
        """Return those of the changed objects that belong to the task that runs."""
        own = [one for one in changed if one.path in self._homes]
        if not own:
            return changed
        for one in own:
            if (is_to_save or one.path not in self._examined) and one.value in self._private:
                self._examined.add(one.path)
                self._examine(one, [other for other in own if self._homes[other.path] == self._homes[one.path]])
        return [one for one in changed if one.value in self._private]

    def _examine(self, one: FirstContent, neighbors: list[FirstContent]) -> None:
        """Apply rule 2 to an object that has changed, given all changed ones of its module."""
        if not _can_be_copied(one.kind.content(one.value), self._private):
            warn_of_shared(one.path)
            self._private.leave_to_process(other.path for other in neighbors if other is one or _is_flag(other))


def _others_within(objects: Iterable[tuple[str, object, Kind]]) -> Iterator[tuple[str, object, Kind]]:
    """Yield the objects of libraries that some containers have at the start. A restart shall not copy them."""
    for path, value, kind in objects:
        for label, part in kind.parts(value):
            module = part.__module__ if isinstance(part, type | types.FunctionType) else type(part).__module__
            if not (checksum_of_atoms((part,)) or is_found_by_name(part) or is_of_program(str(module))):
                yield path + label, part, AS_IT_IS


def _is_flag(start: FirstContent) -> bool:
    is_true = isinstance(start.value, Attribute) and start.value.get() is True
    return is_true and bool(_SET_UP.search(start.path.rpartition(".")[2]))


def _can_be_copied(content: object, private: PrivateValues) -> bool:
    """Return whether all that belongs to libraries in the content of an object can be pickled."""

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def persistent_id(self, value: object) -> int | None:
            module = value.__module__ if type(value) is types.FunctionType else type(value).__module__
            is_kept = value in private or private.is_shared(value) or isinstance(value, _KEPT)
            return 0 if is_kept or is_of_program(module) or str(module).startswith("taskgraph") else None

    return can_be_pickled(content, Pickler(io.BytesIO()).dump)


_KEPT = np.ndarray, type(threading.Lock()), type(threading.RLock()), weakref.ref
