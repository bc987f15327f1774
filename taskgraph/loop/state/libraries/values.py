"""Give each task its own values of the variables that the program changes within libraries and compiled code.

Some turn out to belong to the process, and are left to it from then on:

Rule 1: what an import changes, such as a table of formats. Python imports a module once for all tasks.
Rule 2: what cannot be copied, such as a connection, and the flags of its module. The user gets a warning.
Rule 3: all variables of compiled code, once it has assigned a pointer. The user gets a warning.
"""

from __future__ import annotations

import ctypes
import importlib
import io
import logging
import os
import re
import threading
import types
import warnings
import weakref
from collections.abc import Iterable, Mapping
from contextlib import suppress
from typing import Any

import cloudpickle
import numpy as np

from taskgraph.loop.state.libraries.compiled import imported_symbols, own_files, pointed_at, static_variables
from taskgraph.loop.state.libraries.runtimes import generators_of
from taskgraph.loop.state.libraries.search import Found, Search
from taskgraph.loop.state.libraries.variable import KINDS, Attribute
from taskgraph.loop.state.origin import is_of_program
from taskgraph.loop.state.private import MOST_COPIED, PrivateValues, Start
from taskgraph.loop.state.reach_outside import reach_data

log = logging.getLogger(__name__)

_SET_UP = re.compile("init|load|regist|patch|install|start|set_?up", re.IGNORECASE)
"""The names of flags by which a library sets up its process once."""

_LOAD: Any = ctypes.CDLL.__init__


class LibraryValues:
    """Adds such variables to what each task has for itself.

    Attributes
    ----------
    loaded
        The modules and shared objects with such variables that were loaded since the job began.
    """

    def __init__(self, private: PrivateValues) -> None:
        self.loaded: list[str] = []
        self._private = private
        self._search = Search(private)
        self._homes: dict[str, str] = {}  # the module or file of each path, unless the program itself assigns it
        self._files: set[str] = set()
        self._examined: set[str] = set()
        self._add_compiled()  # it is no part of the program yet, because its pointers differ between the processes
        private.begin_program()
        private.of_tasks = self._of_tasks

    def add_used_by(self, functions: Mapping[types.CodeType, Mapping[str, Any]], objects: Mapping[str, object]) -> None:
        """Add what a part of the program may change (`Search.from_program`)."""
        self._add(self._search.from_program(functions, objects))

    def add_imported(self, modules: Iterable[str], changed: Iterable[str]) -> None:
        """Add what the program may change of new modules, given the paths of what their import has changed."""
        self._private.leave_to_process(path for path in changed if path in self._homes)
        for name in sorted(modules):
            if found := self._search.from_import(name):
                self.loaded.append(name)
                self._add(found)
        self.loaded += self._add_compiled()

    def load(self, names: Iterable[str]) -> None:
        """Load what another process had `loaded`. A saved state refers to it."""
        for name in names:
            if name not in self.loaded and os.path.basename(name) not in map(os.path.basename, self._files):
                with suppress(ImportError, OSError):
                    ctypes.CDLL(name) if os.path.isabs(name) else importlib.import_module(name)

    def begin(self) -> None:
        """Begin to notice what `ctypes` loads."""
        handles: set[int] = set()

        def load(library: ctypes.CDLL, *arguments: Any, **keywords: Any) -> None:
            _LOAD(library, *arguments, **keywords)
            if library._handle not in handles:
                handles.add(library._handle)
                self.loaded += self._add_compiled()

        ctypes.CDLL.__init__ = load  # type: ignore[method-assign, assignment]

    def end(self) -> None:
        """Notice it no longer."""
        ctypes.CDLL.__init__ = _LOAD  # type: ignore[method-assign]

    def _add(self, variables: Iterable[Found]) -> None:
        for path, value, home in variables:
            while path in self._private.objects:  # two functions or classes have the same name
                path += "'"
            kind = KINDS.get(type(value))
            objects = [(path, value, kind)] if kind else list(reach_data({path: value}, self._private))
            self._private.add(objects)
            if home is not None:
                self._homes.update((one, home) for one, *_ in objects)

    def _add_compiled(self) -> list[str]:
        """Add the variables of shared objects that are new. Return these files."""
        files = {file: address for file, address in own_files().items() if file not in self._files}
        self._files.update(files)
        for file, address in files.items():
            for path, generator in generators_of(file, imported_symbols(file)):
                if path not in self._private.objects:
                    self._add([Found(path, generator, None)])
            for name, memory in list(static_variables(file, address)):
                path = f"{name} in {os.path.basename(file)}"
                if memory is None or memory.nbytes > MOST_COPIED:
                    _warn(path, "cannot be copied")
                    continue
                targets = pointed_at(memory)
                if any("python" in os.path.basename(one) and one != file for one in targets):
                    continue  # it describes a type or a module to Python
                if targets == {""}:
                    _warn(path, "points to memory that cannot be copied")
                self._add([Found(path, memory, file)])
        return list(files)

    def _of_tasks(self, changed: list[Start], is_to_save: bool) -> list[Start]:
        """Return those of the changed objects that belong to the task that runs."""
        own = [one for one in changed if one.path in self._homes]
        if not own:
            return changed
        for one in own:
            if (is_to_save or one.path not in self._examined) and one.value in self._private:
                self._examined.add(one.path)
                self._examine(one, [other for other in own if self._homes[other.path] == self._homes[one.path]])
        # If nothing else has changed with such a flag, the library has set up something that Python does not see.
        with_data = {self._homes[one.path] for one in own if one.value in self._private and not _is_flag(one)}
        return [
            one
            for one in changed
            if one.path not in self._homes or (one.value in self._private and self._homes[one.path] in with_data)
        ]

    def _examine(self, one: Start, neighbors: list[Start]) -> None:
        """Apply rules 2 and 3 to an object that has changed, given all changed ones of its module or file."""
        home = self._homes[one.path]
        if home not in self._files:
            if not _can_be_copied(one.kind.content(one.value), self._private):
                _warn(one.path, "cannot be copied")
                self._private.leave_to_process(other.path for other in neighbors if other is one or _is_flag(other))
        elif pointed_at(one.value):
            _warn(f"the state of {os.path.basename(home)}", f"cannot be copied, because {one.path} contains a pointer")
            self._private.leave_to_process(path for path, other in self._homes.items() if other == home)


def _is_flag(start: Start) -> bool:
    is_true = isinstance(start.value, Attribute) and start.value.get() is True
    return is_true and bool(_SET_UP.search(start.path.rpartition(".")[2]))


def _can_be_copied(content: object, private: PrivateValues) -> bool:
    """Return whether all that belongs to libraries in the content of an object can be pickled."""

    class Pickler(cloudpickle.Pickler):  # type: ignore[misc]
        def persistent_id(self, value: object) -> int | None:
            module = value.__module__ if type(value) is types.FunctionType else type(value).__module__
            is_kept = value in private or private.is_shared(value) or isinstance(value, _KEPT)
            return 0 if is_kept or is_of_program(module) or str(module).startswith("taskgraph") else None

    try:
        with warnings.catch_warnings(action="ignore"):
            Pickler(io.BytesIO()).dump(content)
    except Exception:
        return False
    return True


_KEPT = np.ndarray, type(threading.Lock()), type(threading.RLock()), weakref.ref


def _warn(what: str, why: str) -> None:
    log.warning(
        "%s %s. The tasks of a process share it, and a failure does not restore it: the result must not depend on what "
        "the function changes there",
        what, why,
    )  # fmt: skip
