"""Notice modules of the program that its function, or a step, is the first to import.

Python runs a module once in each process, but each task of a process expects its effects when it imports the module,
such as an entry in a table of plugins.
"""

from __future__ import annotations

import builtins
import importlib
import sys
import threading
import types
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from importlib.util import resolve_name
from typing import Any, TypeVar

from taskgraph.ids import TaskId
from taskgraph.loop.state.libraries.values import LibraryValues
from taskgraph.loop.state.origin import is_of_program
from taskgraph.loop.state.private import PrivateValues
from taskgraph.loop.state.process_wide import ProcessWide

T = TypeVar("T")


_Effects = Mapping[str, tuple[Any, Any]]
"""What an import has changed outside of the new modules: contents before it and after it, by path."""


class LateImports:
    """Lets each task have the effects of the modules that it imports.

    Parameters
    ----------
    share
        Called with each new module of the program, before anybody uses it.
    private, process_wide, libraries
        What each task has outside of the function.

    Attributes
    ----------
    after_import
        Called after each import.
    names
        The names of these modules, and of libraries with options.
    """

    def __init__(
        self,
        share: Callable[[types.ModuleType], None],
        private: PrivateValues,
        process_wide: ProcessWide,
        libraries: LibraryValues,
    ) -> None:
        self.after_import: Callable[[], None] = lambda: None
        self.names: list[str] = []
        self._share = share
        self._private, self._process_wide, self._libraries = private, process_wide, libraries
        self._known = set(sys.modules)
        self._tried: set[str] = set()  # what libraries have looked for in vain, and may do so in each call
        self._effects: dict[str, _Effects] = {}
        self._done: dict[TaskId | None, list[_Effects]] = defaultdict(list)
        self._of_thread = threading.local()
        self._replaced: tuple[Any, Any] | None = None

    def begin(self, task: TaskId, names: Iterable[str]) -> None:
        """Begin to notice imports. A task starts its function, and other processes have imported these modules."""
        self._done.pop(task, None)
        if self._replaced is None:
            self._replaced = builtins.__import__, importlib.import_module
            builtins.__import__ = self._noticing(builtins.__import__, _named_in_statement)
            importlib.import_module = self._noticing(importlib.import_module, _named_in_call)
        for name in names:
            with suppress(ImportError):  # the program has to deal with it again
                importlib.import_module(name)
        self._done.pop(task, None)
        self._private.fill({})

    def end(self) -> None:
        """Notice no more imports."""
        if self._replaced is not None:
            builtins.__import__, importlib.import_module = self._replaced
            self._replaced = None

    def _noticing(self, function: Callable[..., T], named: Callable[..., list[str]]) -> Callable[..., T]:
        def import_(*arguments: Any, **keywords: Any) -> T:
            if getattr(self._of_thread, "imports", False):  # a module imports others, and is not complete yet
                return function(*arguments, **keywords)
            names, number = named(*arguments, **keywords), len(sys.modules)
            self._of_thread.imports = True
            before = None
            try:
                if any(_may_be_new(name) and name not in self._tried for name in names):
                    before = self._private.contents()
                return function(*arguments, **keywords)
            finally:
                try:
                    if len(sys.modules) != number:
                        self._note(self._private.contents() if before is None else before)
                    elif before is not None and not _is_by_program(*arguments[1:2]):
                        self._tried.update(names)
                finally:
                    self._of_thread.imports = False
                for name in names if self._effects else ():
                    self._apply(name)

        return import_

    def _note(self, before: Mapping[str, Any]) -> None:
        """Note the effects of an import."""
        new = [name for name in list(sys.modules) if name not in self._known]
        self._known.update(new)
        self.names += self._process_wide.add_options(new)
        self.after_import()
        own = [name for name in new if is_of_program(name)]
        effects = self._private.changed_since(before)
        self._libraries.add_imported(new, effects)
        if not own:
            return
        self._done[self._private.runs].append(effects)
        for name in own:
            self.names.append(name)
            self._effects[name] = effects
            self._share(sys.modules[name])

    def _apply(self, name: str) -> None:
        """Let the task that runs have the effects of a module that another task was the first to import."""
        effects, done = self._effects.get(name), self._done[self._private.runs]
        if effects is None or any(one is effects for one in done):
            return
        done.append(effects)
        for path, (before, after) in effects.items():
            self._private.repeat(path, before, after)


def _named_in_statement(name: str, *arguments: Any, **keywords: Any) -> list[str]:
    """Return the modules that an ``import`` may load, given the arguments of ``__import__``."""
    given = dict(zip(("globals", "locals", "fromlist", "level"), arguments, strict=False)) | keywords
    package = (given.get("globals") or {}).get("__package__") or ""
    with suppress(ImportError):
        name = resolve_name("." * given.get("level", 0) + name, package)
    return [name, *(f"{name}.{one}" for one in given.get("fromlist") or ())]


def _named_in_call(name: str, package: str | None = None) -> list[str]:
    with suppress(ImportError):
        name = resolve_name(name, package)
    return [name]


def _is_by_program(names: object = None, *_: object) -> bool:
    """Return whether the program imports something, given the attributes of the module that does so, if known."""
    return not isinstance(names, dict) or is_of_program(names.get("__name__"))


def _may_be_new(name: str) -> bool:
    """Return whether a name is neither a module that was imported nor another attribute of one."""
    package, _, last = name.rpartition(".")
    return name not in sys.modules and last not in getattr(sys.modules.get(package), "__dict__", ())
