"""Find the variables outside of functions that these use."""

from __future__ import annotations

import collections
import sys
import types
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from typing import Any

from taskgraph.state.adapter import adapter_of
from taskgraph.state.attributes import ATOMS, class_data, is_dead_proxy, is_found_by_name
from taskgraph.state.cpython.flow import code_within
from taskgraph.state.cpython.names import globals_assigned, globals_given_attributes
from taskgraph.state.origin import is_at_module_level, is_of_library, is_of_program

Names = dict[str, tuple[Mapping[str, Any], str]]
"""Objects at module level: for each path the attributes of the module or class, and the name of the object there."""


_BY_TEXT = "getattr", "setattr", "vars", "__dict__"
_IMPORTS = "import_module", "__import__", "modules"
"""Code that uses one of these names may find a variable of a module, or a module itself, by a text."""


class Globals:
    """The objects outside of functions that these use, also as attributes of classes, modules and functions.

    What belongs to libraries is skipped.

    Parameters
    ----------
    home
        The module of the function that the job runs. Objects of other modules have the name of theirs in their paths.

    Attributes
    ----------
    shared
        The objects, without functions, classes and modules.
    classes
        The classes, by path.
    attributes
        The names of all attributes that the functions use.
    functions
        The code of the functions, each with the attributes of its module.
    modules
        The modules of the program whose variables these may use, by name.
    """

    def __init__(self, home: str) -> None:
        self.shared: Names = {}
        self.classes: dict[str, type] = {}
        self.attributes: set[str] = set()
        self.functions: dict[types.CodeType, Mapping[str, Any]] = {}
        self.modules: dict[str, types.ModuleType] = {}
        self._values: dict[str, types.ModuleType] = {}
        self._home = home
        self._made: collections.Counter[str] = collections.Counter()
        self._todo: list[tuple[types.CodeType, Mapping[str, Any]]] = []
        self._seen: set[object] = set()

    @property
    def unlocks_arrays(self) -> bool:
        """Whether the functions may make a read-only array writable."""
        return not self.attributes.isdisjoint(("writeable", "setflags"))

    def values(self) -> dict[str, object]:
        """Return the present values of `shared`."""
        found = {path: names.get(name) for path, (names, name) in self.shared.items()}
        return {path: one for path, one in found.items() if not is_dead_proxy(one)}

    def add_code(self, code: types.CodeType, names: Mapping[str, Any]) -> None:
        """Add what code uses, given the attributes of its module."""
        self._add_own(code, names)
        self._finish()

    def _add_own(self, code: types.CodeType, names: Mapping[str, Any]) -> None:
        self.functions[code] = names
        self._todo += [(code, names), *((code, vars(module)) for module in self._values.values())]

    def _finish(self) -> None:
        while self._todo:  # a recursion might be too deep in a large program
            self._add_names(*self._todo.pop())

    def add_functions(self, objects: Iterable[object]) -> None:
        """Add what functions, and the classes of objects, use.

        Of a module among the objects, all functions may use all variables, as in ``self.model.draw()``.
        """
        classes = dict[type, None]()  # in the same order in each process
        objects = [one for one in objects if not is_dead_proxy(one)]
        self._add_modules(objects)
        for value in objects:
            classes[type(value)] = None
            if isinstance(value, types.FunctionType) and is_of_program(value.__module__):
                if is_at_module_level(value):
                    self._add_value(value)
                self.add_code(value.__code__, value.__globals__)
        for cls in classes:
            self._add_value(cls)
        self._finish()

    def add_module(self, module: types.ModuleType) -> None:
        """Add all that a module contains, but not what its functions use elsewhere."""
        if id(module) in self._seen:
            return
        self._seen.add(id(module))
        names = vars(module)
        self.modules[module.__name__] = module
        for name, value in sorted(names.items()):  # `from numpy import *` has another order in each process
            if name[:2] != "__" and not is_found_by_name(value):
                self._add_value(value)
                if not issubclass(type(value), types.FunctionType | type):
                    self.shared[self.path(module.__name__) + name] = names, name

    def _add_modules(self, objects: Iterable[Any]) -> None:
        """Let all functions use the variables of the modules among some objects."""
        for value in filter(lambda one: isinstance(one, types.ModuleType), objects):
            if value.__name__ not in self._values and is_of_program(value.__name__):
                self._values[value.__name__] = value
                self._todo += [(code, vars(value)) for code in self.functions]

    def changed(self) -> set[str]:
        """Return the names of the global variables that functions assign, or of which they assign an attribute."""
        return self.assigned().union(*map(globals_given_attributes, self._codes()))

    def assigned(self) -> set[str]:
        """Return the names of the global variables that functions assign."""
        return set().union(*map(globals_assigned, self._codes()))

    def _codes(self) -> list[types.CodeType]:
        return [code for function in self.functions for code in (function, *code_within(function))]

    def path(self, module: str | None) -> str:
        """Return what the paths of the objects of a module begin with."""
        return "global " if module == self._home else f"global {module}."

    def _add_names(self, code: types.CodeType, names: Mapping[str, Any]) -> None:
        """Add the objects that code uses by their names in a module."""
        if (code, id(names)) in self._seen:
            return
        self._seen.add((code, id(names)))
        module = sys.modules.get(str(names.get("__name__")))
        if module is not None and vars(module) is names:
            self.modules[module.__name__] = module
        self._todo += [(one, names) for one in code.co_consts if isinstance(one, types.CodeType)]
        self.attributes.update(code.co_names)
        texts = [one for one in code.co_consts if isinstance(one, str)]
        if any(name in code.co_names for name in _IMPORTS):
            self._add_modules(sys.modules.get(text) for text in texts)
        is_value = any(names is vars(module) for module in self._values.values())
        by_text = _BY_TEXT if is_value else ("globals",)  # as in getattr(module, "count"), or globals()["count"]
        for name in (*code.co_names, *(texts if any(one in code.co_names for one in by_text) else ())):
            value: Any = names.get(name, sys.modules.get(name))  # the function itself may have imported it
            if is_found_by_name(value):
                if is_of_program(value.__name__):
                    self._todo.append((code, vars(value)))
                continue
            self._add_value(value)
            if name in names and not issubclass(type(value), types.FunctionType | type):
                self.shared[f"{self.path(names.get('__name__'))}{name}"] = names, name

    def add_function(self, function: types.FunctionType) -> None:
        """Add the variables around a function, its default arguments, and its attributes."""
        path = f"{self.path(function.__module__)}{function.__qualname__}"
        self._made[path] += 1
        again = f" ({self._made[path]})" if self._made[path] > 1 else ""  # a decorator makes functions with equal names
        for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
            self.shared[f"{name}, a variable around {path.removeprefix('global ')}{again},"] = {"": cell}, ""
            if cell != types.CellType():
                self._add_value(cell.cell_contents)
        if is_of_library(function) and hasattr(function, "registry"):  # of `functools.singledispatch`
            self._add_value(dict(function.registry))
        for part in ("__defaults__", "__kwdefaults__", "__dict__"):
            self.shared[f"{path}{again}.{part}"] = {"": getattr(function, part)}, ""
        self._add_own(function.__code__, function.__globals__)

    def _add_value(self, value: object) -> None:
        """Add what a function, a class, or a container of these uses."""
        if id(value) in self._seen or is_dead_proxy(value):
            return
        self._seen.add(id(value))
        if isinstance(value, types.FunctionType) and is_of_program(value.__module__):
            self.add_function(value)
        elif isinstance(value, type) and is_of_program(value.__module__) and is_at_module_level(value):
            for base in filter(lambda one: is_of_program(one.__module__), value.__mro__):
                self._add_class(base)
            self._add_value(type(value))
        elif isinstance(value, dict) and adapter_of(type(value)).is_given:  # as a registry that imports when it is read
            self._add_value(type(value))
        elif isinstance(value, dict | list | tuple):
            for one in value.values() if isinstance(value, dict) else value:
                self._add_value(one)
        elif not issubclass(type(value), ATOMS):
            self._add_value(type(value))

    def _add_class(self, cls: type) -> None:
        path = f"{self.path(cls.__module__)}{cls.__name__}"
        self.classes[path] = cls
        own = [name for name, one in vars(cls).items() if is_of_program(type(one).__module__)]  # such as descriptors
        self.shared.update((f"{path}.{name}", (vars(cls), name)) for name in (*class_data(cls), *own))
        members = getattr(cls, "_member_map_", {})  # of an enumeration
        self.shared.update((f"{path}.{name}", (members, name)) for name in members)
        for name, one in vars(cls).items():
            if name in ("__annotate_func__", "__annotations_cache__"):  # of Python 3.14; the first sees all attributes
                continue
            for function in (one, *_functions_of(one)):
                self._add_value(function)


def _functions_of(descriptor: object) -> Iterator[object]:
    """Yield the functions behind a property, a class method, or another descriptor."""
    for name in ("__func__", "func", "fget", "fset", "fdel"):
        with suppress(AttributeError):
            yield object.__getattribute__(descriptor, name)  # the program may define `__getattr__`
